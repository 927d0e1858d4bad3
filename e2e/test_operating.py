"""Tests gale-ctl against real load balancers, and the one-line errors of a gale-lb that cannot start."""

import json
import sys
from subprocess import CompletedProcess

import pytest

from gale_lab.cluster import Lab
from tests.support.clients import wait_for_answers
from tests.support.commands import assert_one_line_error, gale
from tests.support.ctl import Ctl
from tests.support.labs import CLUSTER
from tests.support.waiting import STARTS_WITHIN_S, until, until_found

OPTIONS = CLUSTER
pytestmark = pytest.mark.thorough("many commands and restarts")


def test_commands_take_effect_everywhere_and_appear_as_events(lab: Lab) -> None:
    ctl = Ctl.of(lab)
    leader = until_found(lambda: ctl.json("cluster status")["leader"], "a leader", within_s=10)
    to = next(str(lb.private) for lb in lab.topology.lbs if str(lb.private) != leader.partition(":")[0])
    assert ctl.json("cluster transfer", to, "--why", "tea")["leader"] == f"{to}:9090"
    assert ctl.json("node weight node-1 9")["weight"] == 9
    assert ctl.json("node ban node-2 --for 1h")["phase"] == "banned"
    assert ctl.json("node weight node-1 own")["weight"] == 1
    assert ctl.json("node unban node-2 --why", "it was the cable")["phase"] == "joining"
    lab.wait_routing(STARTS_WITHIN_S)

    def disagreement() -> str | None:
        kinds = {json.dumps(Ctl.of(lab, lb.name).json("events --last 0")) for lb in lab.topology.lbs}
        return None if len(kinds) == 1 else "the same events at every load balancer"

    until(disagreement, within_s=5)
    events = ctl.json("events --last 0")
    assert [event["sequence"] for event in events] == list(range(events[0]["sequence"], events[-1]["sequence"] + 1))
    assert [event["index"] for event in events] == sorted(event["index"] for event in events)
    causes = [event["cause"] for event in events if event["who"].startswith("root on")]
    assert "an operator asks for it: tea" in causes
    assert "an operator lifts its ban: it was the cable" in causes
    assert f"{to}:9090" in [event["after"] for event in events if event["subject"] == "leader"]


@pytest.mark.leaves_healthy
def test_services_nodes_and_configurations_are_shown(lab: Lab) -> None:
    ctl = Ctl.of(lab)
    assert "interface to nodes" in ctl("cluster status --details")
    assert all(f"node-{i}" in ctl("node list") and f"10.77.2.{100 + i}" in ctl("node list") for i in range(3))
    service = ctl("service show default")
    assert "3 healthy" in service
    for lb in lab.topology.lbs:
        assert f"{lb.address('public')}:8080/tcp" in service
    node = Ctl.of(lab, "lb-1")("node show node-1")
    reached = [line for line in node.splitlines() if "directly at" in line]
    assert len(reached) == 3
    assert all("10.77.2.101 directly" in line and "out of private" in line for line in reached)
    diff = Ctl.of(lab, "lb-2").run("config diff")
    assert "state.directory" in diff.stdout  # They share one machine, so each has its own directory.
    assert " shared " not in diff.stdout
    parts = ctl.json("config show")["load_balancers"]
    assert {part["own"]["private_interface.net_interface_private"] for part in parts} == {"private"}


@pytest.mark.leaves_healthy
def test_metrics_health_and_the_page(lab: Lab) -> None:
    """The lab's load balancers serve HTTP on loopback and on the private network, but never to clients."""

    def read(instance: str, url: str) -> CompletedProcess[str]:
        return lab.run(instance, ["curl", "--silent", "--max-time", "3", "--write-out", "%{http_code}", url])

    with lab.traffic(rate=200) as traffic:
        wait_for_answers(traffic, 200)
    leaders = 0
    for lb in lab.topology.lbs:
        assert read(lb.name, "http://127.0.0.1:5556/readyz").stdout == "ready\n200"
        assert read(lb.name, "http://127.0.0.1:5556/healthz").stdout == "ok\n200"
        lines = read(lb.name, "http://127.0.0.1:5556/metrics").stdout.splitlines()
        values = dict(line.rsplit(" ", 1) for line in lines if line.startswith("gale_"))
        assert values['gale_nodes{phase="routing"}'] == values['gale_service_nodes{service="default"}'] == "3.0"
        assert float(values['gale_service_packets_total{direction="in",service="default"}']) > 0
        assert float(values['gale_packets_total{action="redirect",verdict="returned"}']) > 0
        assert values["gale_generation"] == values["gale_committed_generation"]
        leaders += values["gale_raft_leader"] == "1.0"
        assert read(lb.name, "http://127.0.0.1:5556/").stdout.startswith("<!doctype html>")
        page = json.loads(read(lb.name, "http://127.0.0.1:5556/page.json").stdout.removesuffix("200"))
        assert page["address"].startswith(f"{lb.private}:")
        assert (page["unready"], page["phases"]["routing"]) == ([], 3)
        assert page["services"][0]["in_packets"] > 0
        assert not page["may_order"]
        assert read("client", f"http://{lb.private}:5556/metrics").returncode == 7
        assert read("node-0", f"http://{lb.private}:5556/healthz").stdout == "ok\n200"
    assert leaders == 1


@pytest.mark.leaves_healthy
def test_a_second_load_balancer_on_the_interface_is_refused(lab: Lab) -> None:
    config = lab.store.config("lb-0")
    assert_one_line_error(
        gale(lab, "lb-0", "lb", "--config", str(config)), "gale-lb", "another gale-lb runs on this interface"
    )


@pytest.mark.release
@pytest.mark.parametrize(
    ("before", "after", "words", "codes"),
    [
        ('net_interface_private = "private"', 'net_interface_private = "eth9"', "eth9", (1,)),
        ('ip = "10.77.2.10"', 'ip = "10.77.2.99"', "none of", (2,)),
        ('checks_timeout = "1s"', 'checks_timeout = "soon"', 'checks_timeout = "soon": not a duration', (2,)),
    ],
)
def test_a_wrong_interface_address_or_value_gets_a_one_line_error(
    lab: Lab, before: str, after: str, words: str, codes: tuple[int, ...]
) -> None:
    text = lab.store.config("lb-0").read_text()
    assert before in text
    config = lab.store.config("wrong")
    config.write_text(text.replace(before, after))
    assert_one_line_error(gale(lab, "lb-0", "lb", "--config", str(config)), "gale-lb", words, codes)


@pytest.mark.release
def test_a_start_without_root_gets_a_one_line_error(lab: Lab) -> None:
    """The user changes inside the interpreter, because other users may not be allowed to read the clone."""
    program = "import os, sys; from gale.cli.lb import main; os.setuid(65534); main(['--config', sys.argv[1]])"
    config = lab.store.config("lb-0")
    assert_one_line_error(lab.run("lb-0", [sys.executable, "-c", program, str(config)]), "gale-lb", "needs root")
