"""Checks that the alerts and the dashboard use only metrics that gale exports, and that Prometheus and Grafana accept
them.
"""

import json
import re
import shutil
import subprocess
from itertools import combinations
from pathlib import Path
from typing import Any

import pytest
import yaml
from grafana_foundation_sdk.cog.encoder import JSONEncoder
from grafana_foundation_sdk.cog.plugins import register_default_plugins
from grafana_foundation_sdk.models.dashboard import Dashboard

from gale.web import kubernetes_site, metrics, node_metrics
from gale.web.exposition import Family
from tests.support.timeouts import WAIT_S

MONITORING = Path(__file__).parents[3] / "monitoring"
ALERTS = MONITORING / "gale-alerts.yml"
ALERTS_TEST = MONITORING / "gale-alerts-test.yml"
DASHBOARD = MONITORING / "gale-dashboard.json"

KNOWN = {**vars(metrics), **vars(node_metrics), **vars(kubernetes_site)}.values()
EXPORTED = {family.name: family for family in KNOWN if isinstance(family, Family)}
ANY = {"job", "instance"}
COLUMNS = 24
USED = re.compile(r"\b(gale_\w+)(?:\{([^}]*)\})?")
needs_promtool = pytest.mark.skipif(
    shutil.which("promtool") is None, reason="promtool is not installed (Debian: prometheus)"
)


def rules() -> list[dict[str, Any]]:
    (group,) = yaml.safe_load(ALERTS.read_text())["groups"]
    return list(group["rules"])


def panels() -> list[dict[str, Any]]:
    return list(json.loads(DASHBOARD.read_text())["panels"])


def queries() -> list[str]:
    return [target["expr"] for panel in panels() for target in panel.get("targets", ())]


def variables() -> list[str]:
    asked = json.loads(DASHBOARD.read_text())["templating"]["list"]
    return [str(variable["definition"]) for variable in asked if "definition" in variable]


def given() -> list[str]:
    """Return the input series of the alerts' tests."""
    tests = yaml.safe_load(ALERTS_TEST.read_text())["tests"]
    return [series["series"] for test in tests for series in test["input_series"]]


def promtool(*arguments: str) -> str:
    """Run promtool, and return its output if it fails, or an empty string if it succeeds."""
    done = subprocess.run(
        ["promtool", *arguments], cwd=MONITORING, capture_output=True, text=True, timeout=WAIT_S, check=False
    )
    return "" if done.returncode == 0 else done.stdout + done.stderr


@pytest.mark.parametrize("expression", [*(rule["expr"] for rule in rules()), *queries(), *variables(), *given()])
def test_queries_use_only_exported_metrics_and_labels(expression: str) -> None:
    names = USED.findall(expression)
    assert names or re.search(r"\b(up|process_\w+)\{", expression)
    for name, selector in names:
        assert name in EXPORTED
        asked = set(re.findall(r"(\w+)\s*(?:=~|!~|!=|=)", selector))
        assert asked <= {*EXPORTED[name].labels, *ANY}, name
    grouped = {label for labels in re.findall(r"\bby \(([^)]*)\)", expression) for label in labels.split(", ")}
    assert grouped <= {label for name, _ in names for label in EXPORTED[name].labels} | ANY


def test_every_alert_has_annotations_and_a_test() -> None:
    tried = ALERTS_TEST.read_text()
    for rule in rules():
        assert rule["labels"]["severity"] in ("critical", "warning", "info")
        assert set(rule["annotations"]) == {"summary", "description", "runbook"}
        assert re.search(rf"\b{rule['alert']}\b", tried), rule["alert"]


@pytest.mark.release
@needs_promtool
def test_promtool_accepts_the_alerts_and_they_fire_when_they_should() -> None:
    assert promtool("check", "rules", ALERTS.name) == ""
    assert promtool("test", "rules", ALERTS_TEST.name) == ""


@needs_promtool
@pytest.mark.release
def test_the_alerts_tests_can_fail(tmp_path: Path) -> None:
    shutil.copy(ALERTS_TEST, tmp_path)
    (tmp_path / ALERTS.name).write_text(re.sub(r"for: \w+", "for: 0s", ALERTS.read_text()))
    assert "FAILED" in promtool("test", "rules", str(tmp_path / ALERTS_TEST.name))


@needs_promtool
def test_prometheus_accepts_every_query_of_the_dashboard(tmp_path: Path) -> None:
    asked = [query.replace("$__rate_interval", "5m") for query in queries()]
    recorded = [{"record": f"asked:{number}", "expr": query} for number, query in enumerate(asked)]
    file = tmp_path / "asked.yml"
    file.write_text(yaml.safe_dump({"groups": [{"name": "asked", "rules": recorded}]}))
    assert promtool("check", "rules", str(file)) == ""


def unknown(written: Any, known: Any, at: str = "") -> list[str]:
    """Describe each value in `written` that is missing or different in `known`, with the path of keys to it."""
    if isinstance(written, dict) and isinstance(known, dict):
        return [problem for key in written for problem in unknown(written[key], known.get(key), f"{at}.{key}")]
    if isinstance(written, list) and isinstance(known, list) and len(written) == len(known):
        return [problem for pair in zip(written, known, strict=True) for problem in unknown(*pair, f"{at}[]")]
    return [] if written == known else [f"{at}: {written!r} is {known!r} to Grafana"]


def by_grafana(dashboard: dict[str, Any]) -> Any:
    """Return what remains of a dashboard after Grafana's own library has read it and written it again."""
    register_default_plugins()
    return json.loads(JSONEncoder().encode(Dashboard.from_json(dashboard)))


def test_grafana_understands_every_key_of_the_dashboard() -> None:
    dashboard = json.loads(DASHBOARD.read_text())
    for variable in dashboard["templating"]["list"]:
        variable.pop("definition", None)  # Grafana writes it beside the query, and its library leaves it out
    assert unknown(dashboard, by_grafana(dashboard)) == []


@pytest.mark.parametrize("key", ["fieldConfig.defaults.unitt", "options.legend.kalcs", "targets.exprr", "grid"])
def test_a_key_that_grafana_does_not_know_would_be_found(key: str) -> None:
    *path, last = key.split(".")
    dashboard = json.loads(DASHBOARD.read_text())
    parent = next(panel for panel in dashboard["panels"] if panel["type"] == "timeseries")
    for word in path:
        parent = parent[word][0] if isinstance(parent[word], list) else parent[word]
    parent[last] = "x"
    assert [problem for problem in unknown(dashboard, by_grafana(dashboard)) if problem.split(":")[0].endswith(last)]


def test_the_panels_of_the_dashboard_do_not_overlap() -> None:
    assert len({panel["id"] for panel in panels()}) == len(panels())
    boxes = [panel["gridPos"] for panel in panels()]
    assert all(box["x"] + box["w"] <= COLUMNS for box in boxes)
    for first, second in combinations(boxes, 2):
        beside = first["x"] + first["w"] <= second["x"] or second["x"] + second["w"] <= first["x"]
        above = first["y"] + first["h"] <= second["y"] or second["y"] + second["h"] <= first["y"]
        assert beside or above


def test_the_dashboard_uses_the_selected_data_source() -> None:
    for panel in panels():
        for asker in (panel, *panel.get("targets", ())) if panel["type"] != "row" else ():
            assert asker["datasource"] == {"type": "prometheus", "uid": "${datasource}"}
