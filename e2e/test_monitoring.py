"""Tests the metrics, the dashboard's queries and the alert rules of monitoring/ with a real Prometheus.

It needs prometheus and promtool, and runs only with `--monitoring`.
"""

import json
import re
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest
import yaml

from gale_lab.cluster import Lab
from tests.support.connections import serving, web_page
from tests.support.ctl import Ctl
from tests.support.floating import move_address, wait_for_holder
from tests.support.labs import LISTED
from tests.support.listed_nodes import start_agents
from tests.support.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.discards]


MONITORING = Path(__file__).parents[1] / "monitoring"
PROMETHEUS_PORT = 9095
FAILURE_FILTER = re.compile(r" (?:==|>) [01]\b")
OPTIONS = LISTED

Ask = Callable[..., Any]


def configuration(lab: Lab) -> str:
    """Return a Prometheus configuration that scrapes every load balancer and node once a second."""
    topology = lab.topology
    tls = {"ca_file": str(lab.store.tls / "ca.crt")}
    lbs, nodes = ([instance.private for instance in instances] for instances in (topology.lbs, topology.node_instances))
    jobs = [
        {"job_name": "gale", "scheme": "https", "tls_config": tls, "static_configs": [{"targets": at(lbs, 5556)}]},
        {"job_name": "gale-node", "static_configs": [{"targets": at(nodes, 5557)}]},
    ]
    often = {"scrape_interval": "1s", "scrape_timeout": "1s", "evaluation_interval": "1s"}
    rules = [str(MONITORING / "gale-alerts.yml")]
    return str(yaml.safe_dump({"global": often, "rule_files": rules, "scrape_configs": jobs}))


def at(addresses: list[str | None], port: int) -> list[str]:
    return [f"{address}:{port}" for address in addresses]


@pytest.fixture
def ask(lab: Lab, tmp_path: Path) -> Iterator[Ask]:
    """Start Prometheus on lb-0's machine, and yield a function that calls its API."""
    assert shutil.which("prometheus"), "prometheus is not installed (Debian: prometheus)"
    start_agents(lab)
    wait_for_holder(lab)
    move_address(lab, "lb-0")
    (tmp_path / "prometheus.yml").write_text(configuration(lab))
    command = [
        "prometheus",
        f"--config.file={tmp_path / 'prometheus.yml'}",
        f"--storage.tsdb.path={tmp_path / 'data'}",
        f"--web.listen-address=127.0.0.1:{PROMETHEUS_PORT}",
        "--log.level=warn",
    ]

    def ask(what: str, **arguments: str) -> Any:
        with suppress(json.JSONDecodeError):
            answer = json.loads(web_page(lab, "lb-0", f"/api/v1/{what}?{urlencode(arguments)}", PROMETHEUS_PORT))
            return answer.get("data", answer)
        return None

    with serving(lab, "lb-0", command, lab.store.log("prometheus")):
        until(lambda: not_up(ask), within_s=20, pause_s=0.2)
        yield ask


def not_up(ask: Ask) -> str | None:
    targets = (ask("targets") or {"activeTargets": []})["activeTargets"]
    down = [f"{target['scrapeUrl']}: {target['lastError']}" for target in targets if target["health"] != "up"]
    return "; ".join(down) or (None if len(targets) == 6 else "six targets")


def run_query(ask: Ask, query: str) -> list[Any]:
    result = ask("query", query=query)
    assert "error" not in result, (query, result)
    return list(result["result"])


def alerts(ask: Ask) -> set[str]:
    return {alert["labels"]["alertname"] for alert in ask("alerts")["alerts"]}


def test_promtool_accepts_every_metric(lab: Lab, ask: Ask) -> None:
    for name, port in (("lb-0", 5556), ("node-0", 5557)):
        metrics = web_page(lab, name, "/metrics", port)
        checked = subprocess.run(
            ["promtool", "check", "metrics"], input=metrics, capture_output=True, text=True, check=False
        )
        assert (checked.returncode, checked.stdout + checked.stderr) == (0, ""), name


def dashboard() -> dict[str, Any]:
    return dict(json.loads((MONITORING / "gale-dashboard.json").read_text()))


def test_every_variable_and_every_panel_of_the_dashboard_finds_something(lab: Lab, ask: Ask) -> None:
    """Queries that show only failures are run without that filter, and a drain and a limit provide data."""
    ctl = Ctl.of(lab)
    chosen = {"__rate_interval": "10s"}
    for variable in dashboard()["templating"]["list"]:
        if variable["type"] == "query":
            match = re.fullmatch(r"label_values\((.*), (\w+)\)", expand_variables(variable["definition"], chosen))
            assert match, variable["definition"]
            label = match[2]
            until(lambda: None if run_query(ask, match[1]) else match[1], within_s=10)  # noqa: B023  done before the next
            values = {series["metric"][label] for series in run_query(ask, match[1])}
            chosen[variable["name"]] = "|".join(sorted(values))
    assert (chosen["job"], chosen["nodes"], chosen["instance"].count("|")) == ("gale", "gale-node", 2)
    queries = [
        FAILURE_FILTER.sub("", expand_variables(target["expr"], chosen))
        for panel in dashboard()["panels"]
        for target in panel.get("targets", ())
    ]
    ctl("node drain node-1")
    ctl("service change default max_connections=10000")
    with lab.traffic(rate=50):
        until(lambda: "; ".join(query for query in queries if not run_query(ask, query)) or None, within_s=20)


def expand_variables(expression: str, chosen: dict[str, str]) -> str:
    """Replace the dashboard's variables in a query with their chosen values, as Grafana does."""
    return re.sub(r"\$(\w+)", lambda name: chosen[name[1]], expression)


def test_alerts_fire_when_a_load_balancer_dies_and_not_before(lab: Lab, ask: Ask) -> None:
    def unhealthy() -> str | None:
        rules = [rule for group in ask("rules")["groups"] for rule in group["rules"]]
        unhealthy = [rule["name"] for rule in rules if rule["health"] != "ok"]
        return ", ".join(unhealthy) or (None if rules else "rules")

    until(unhealthy, within_s=10)
    until(lambda: ", ".join(alerts(ask)) or None, within_s=15)
    lab.kill("lb-2")
    expected = {"GaleLoadBalancerDown", "GalePeerLost", "GaleChecksUnanswered"}
    until(lambda: ", ".join(expected - alerts(ask)) or None, within_s=15)
    assert alerts(ask) == expected
