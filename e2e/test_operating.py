"""Tests gale-ctl against real load balancers, and the one-line errors of a gale-lb that cannot start."""

import json
import os
import re
import signal
import socket
import sys
import time
from collections.abc import Callable
from pathlib import Path
from subprocess import CompletedProcess
from typing import Any

import pytest

from gale_lab.cluster import Lab
from tests.support.commands import assert_one_line_error, gale
from tests.support.connections import open_socket
from tests.support.ctl import Ctl
from tests.support.labs import CLUSTER
from tests.support.waiting import STARTS_WITHIN_S, until

OPTIONS = CLUSTER
pytestmark = pytest.mark.thorough("many commands and restarts")


@pytest.mark.leaves_healthy
def test_any_load_balancer_answers_for_the_cluster(lab: Lab) -> None:
    """The status must have every key that a release has promised. Later releases may add keys."""

    def answers() -> list[dict[str, Any]]:
        return [Ctl.of(lab, lb.name).json("cluster status") for lb in lab.topology.lbs]

    def disagreement() -> str | None:
        statuses[:] = answers()
        kinds = {json.dumps([status["leader"], status["generation"], status["nodes"]]) for status in statuses}
        reached = all(lb["role"] != "unreachable" for status in statuses for lb in status["load_balancers"])
        return None if len(kinds) == 1 and reached else f"one answer: there are {kinds}, all reached: {reached}"

    statuses: list[dict[str, Any]] = []
    until(disagreement, within_s=20)
    for status in statuses:
        lists = {"load_balancers", "nodes", "degraded"}
        assert set(status) >= {"leader", "term", "quorum", "generation", "applied_index", *lists}
        assert status["quorum"]
        assert sorted(lb["role"] for lb in status["load_balancers"]) == ["follower", "follower", "leader"]
        for lb in status["load_balancers"]:
            keys = {"address", "role", "applied_index", "generation", "config_hash", "version", "reason"}
            assert set(lb) >= keys | {"degraded", "refused", "attachments"}
            assert (lb["role"] == "leader") == (lb["address"] == status["leader"])
        for node in status["nodes"]:
            keys = {"id", "address", "phase", "checks", "fails", "banned_until", "weight", "drained", "reason"}
            assert set(node) >= keys | {"address6", "services", "since"}
            assert set(node["checks"]) == {lb["address"] for lb in status["load_balancers"]}


@pytest.mark.leaves_healthy
def test_status_and_node_list_print_readable_tables(lab: Lab) -> None:
    ctl = Ctl.of(lab)
    status = ctl("cluster status")
    nodes = ctl("node list")
    assert "3 healthy" in status
    assert all(f" {lb.name} " in status for lb in lab.topology.lbs)
    assert "interface to nodes" in ctl("cluster status --details")
    assert all(f"node-{i}" in nodes and f"10.77.2.{100 + i}" in nodes for i in range(3))


def test_commands_take_effect_everywhere_and_appear_as_events(lab: Lab) -> None:
    ctl = Ctl.of(lab)
    until(lambda: None if ctl.json("cluster status")["leader"] else "a leader", within_s=10)
    leader = ctl.json("cluster status")["leader"]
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


@pytest.mark.release("the short day covers its usual case")
def test_drain_with_wait_returns_when_the_flows_have_ended_and_fails_no_request(lab: Lab) -> None:
    ctl = Ctl.of(lab, "lb-1")
    ctl("flows kill --all")  # Earlier tests may have left flows whose ends are gone.
    with lab.traffic(rate=200) as traffic:
        until(lambda: None if sum(t.ok for t in traffic.totals.values()) >= 200 else "requests", within_s=10)
        waited = ctl.json("node drain node-0 --wait --within 1m")
        ended_s = time.monotonic()
        until(lambda: None if traffic.between(ended_s).ok >= 100 else "requests without node-0", within_s=10)
        assert "node-0" not in traffic.between(ended_s).nodes
        assert ctl.json("node undrain node-0")["phase"] == "routing"
    assert (waited["ended"], [part["flows"] for part in waited["load_balancers"]]) == (True, [0, 0, 0])
    assert traffic.final is not None
    assert not traffic.final.total.failed, traffic.final.total.failures


@pytest.mark.leaves_healthy
def test_services_nodes_and_configurations_are_shown(lab: Lab) -> None:
    ctl = Ctl.of(lab)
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
    shown = ctl("config show -o json")
    assert {part["own"]["private_interface.net_interface_private"] for part in json.loads(shown)["load_balancers"]} == {
        "private"
    }


@pytest.mark.release("CI tests these commands in tests/rpc")
def test_flows_are_counted_listed_and_killed(lab: Lab) -> None:
    """Both sides close at about the same time, so their FINs cross on two processors. No flow may stay open."""
    ctl = Ctl.of(lab)
    ctl.run("flows kill --all")  # Remove the flows of nodes that earlier tests have killed.
    with lab.traffic(rate=600) as traffic:
        until(lambda: None if sum(t.ok for t in traffic.totals.values()) >= 2_000 else "more requests", within_s=20)

    def not_ended() -> str | None:
        parts = ctl.json("flows count")["load_balancers"]
        left = [row for part in parts for row in part["counts"] if row["state"] != "ended" and row["flows"]]
        return f"flows that have not ended: {left}" if left else None

    until(not_ended, within_s=5)
    counted = ctl.json("flows count")["load_balancers"]
    for part in counted:
        assert {row["node"] for row in part["counts"]} == {f"node-{number}" for number in range(3)}
    listed = Ctl.of(lab, "lb-1").json("flows list --node node-1")
    client = lab.topology.instance("client").address("public")
    seen = [(flow["client"], flow["service"], flow["node"]) for p in listed["load_balancers"] for flow in p["flows"]]
    assert set(seen) == {(client, "default", "node-1")}
    killed = Ctl.of(lab, "lb-2").json("flows kill --all")["load_balancers"]
    assert [part["killed"] for part in killed] == [sum(row["flows"] for row in part["counts"]) for part in counted]
    assert "node-1" not in ctl("flows count")


@pytest.mark.leaves_healthy
def test_metrics_health_and_the_page(lab: Lab) -> None:
    """The lab's load balancers serve HTTP on loopback and on the private network, but never to clients."""

    def read(instance: str, url: str) -> CompletedProcess[str]:
        return lab.run(instance, ["curl", "--silent", "--max-time", "3", "--write-out", "%{http_code}", url])

    with lab.traffic(rate=200) as traffic:
        until(lambda: None if sum(t.ok for t in traffic.totals.values()) >= 200 else "more requests", within_s=10)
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


@pytest.mark.release
def test_the_last_load_balancer_reports_the_lost_quorum_and_keeps_forwarding(lab: Lab) -> None:
    ctl = Ctl.of(lab)
    for name in ("lb-1", "lb-2"):
        lab.kill(name)

    def status() -> dict[str, Any]:
        return dict(ctl.json("cluster status", code=(0, 1)))

    until(lambda: "a quorum is still seen" if status()["quorum"] else None, within_s=10)
    seen = status()
    assert seen["leader"] is None
    assert [lb["role"] for lb in seen["load_balancers"]] == ["follower", "unreachable", "unreachable"]
    assert {node["phase"] for node in seen["nodes"]} == {"routing"}
    assert "NO QUORUM" in ctl("cluster status", code=1)
    with lab.traffic(rate=200) as traffic:
        until(lambda: None if sum(t.ok for t in traffic.totals.values()) >= 200 else "more requests", within_s=10)
    assert traffic.final is not None
    assert not traffic.final.total.failed


def test_sighup_applies_the_health_policy_and_names_what_needs_a_restart(lab: Lab) -> None:
    names = [lb.name for lb in lab.topology.lbs]
    texts = {name: lab.store.config(name).read_text() for name in names}

    def reload(change: Callable[[str], str]) -> None:
        for name in names:
            lab.store.config(name).write_text(change(texts[name]))
            os.kill(lab.running(name)["lb"].pid, signal.SIGHUP)

    def hashes() -> set[str]:
        status = Ctl.of(lab).json("cluster status")
        return {lb["config_hash"] for lb in status["load_balancers"]}

    def all_but(before: set[str]) -> str | None:
        now = hashes()
        return None if len(now) == 1 and now != before else f"one other hash: {now}"

    before, failures_before = hashes(), [lab.log(name).count("to=failed") for name in names]
    with lab.traffic(rate=200) as traffic:
        reload(lambda text: re.sub(r"(?m)^checks_before_routing = .*", "checks_before_routing = 2", text))
        until(lambda: all_but(before), within_s=10)
        reload(lambda text: re.sub(r"(?m)^directory = .*", 'directory = "/elsewhere"', text))
        until(lambda: None if "state.directory" in lab.log("lb-0") else "the key is named", within_s=5)
        reload(lambda text: text)
        until(lambda: None if hashes() == before else "the first hash", within_s=10)
    assert traffic.final is not None
    assert not traffic.final.total.failed
    assert [lab.log(name).count("to=failed") for name in names] == failures_before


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
@pytest.mark.parametrize("port", [7070, 5555, 9090])
def test_a_port_in_use_gets_a_one_line_error(lab: Lab, port: int) -> None:
    """The test stops lb-2 and uses its namespace, so that the occupied port is the only obstacle."""
    lab.stop("lb-2")
    with open_socket(lab, "lb-2", "10.77.2.12") as occupant:
        occupant.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        occupant.bind(("10.77.2.12", port))
        occupant.listen()
        result = gale(lab, "lb-2", "lb", "--config", str(lab.store.config("lb-2")))
    assert_one_line_error(result, "gale-lb", "10.77.2.12")


@pytest.mark.release
def test_a_start_without_root_gets_a_one_line_error(lab: Lab) -> None:
    """The user changes inside the interpreter, because other users may not be allowed to read the clone."""
    program = "import os, sys; from gale.cli.lb import main; os.setuid(65534); main(['--config', sys.argv[1]])"
    config = lab.store.config("lb-0")
    assert_one_line_error(lab.run("lb-0", [sys.executable, "-c", program, str(config)]), "gale-lb", "needs root")


@pytest.mark.release
def test_detach_removes_the_programs_and_ends_forwarding(lab: Lab) -> None:
    lab.stop("lb-1")
    endpoint = lab.topology.endpoints[1]
    with lab.traffic([endpoint]) as traffic:
        until(lambda: None if traffic.totals and traffic.totals[endpoint].ok >= 50 else "more requests", within_s=10)
    assert traffic.final is not None
    assert not traffic.final.total.failed  # A stopped gale-lb leaves its programs attached.
    result = gale(lab, "lb-1", "lb", "--config", str(lab.store.config("lb-1")), "--detach")
    assert (result.returncode, result.stderr) == (0, "")
    left = lab.run("lb-1", ["sh", "-c", "tc qdisc show; ip link show; ls /sys/fs/bpf/gale"]).stdout
    inode = Path("/run/netns", lab.topology.instance("lb-1").namespace).stat().st_ino
    assert not [word for word in ("clsact", "xdp", f"-{inode}") if word in left], left
    with lab.traffic([endpoint]) as traffic:
        until(lambda: None if traffic.totals and traffic.totals[endpoint].failed >= 5 else "a failure", within_s=20)
    assert not traffic.totals[endpoint].ok


@pytest.mark.release
def test_a_node_with_a_taken_name_is_refused_and_logs_the_reason(lab: Lab) -> None:
    lab.stop("node-1")
    config = lab.store.config("node-1")
    text = config.read_text()
    config.write_text(text.replace('"node-1"', '"node-0"'))
    try:
        lab.start("node-1")
        until(lambda: None if "this name is taken by the node at 10.77.2.100" in lab.log("node-1") else "a refusal", 10)
    finally:
        lab.stop("node-1")
        config.write_text(text)
