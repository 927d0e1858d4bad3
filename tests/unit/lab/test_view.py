"""Tests the conclusions that the lab draws from the load balancers' status reports."""

from dataclasses import replace
from typing import Any

import pytest
from rich.console import Console

from gale_lab.clients.request_stats import RequestCounts, Sample
from gale_lab.demo.board import board, line
from gale_lab.demo.scene import Act, Row, observe
from gale_lab.topology import Topology
from gale_lab.view import (
    StatusReport,
    leader,
    missing_for_agreement,
    missing_for_leader,
    missing_for_removal,
    missing_for_routing,
)

SERVERS = Topology().api_servers
NODES = ["node-0", "node-1"]


def report(server: str, *, leads: str | None = "10.77.2.10:9090", generation: int = 7, **phases: str) -> StatusReport:
    """Build a report with those parts of `gale-ctl cluster status -o json` that the lab reads."""
    own = server.replace(":5555", ":9090")
    status: dict[str, Any] = {
        "leader": leads,
        "quorum": leads is not None,
        "applied_index": 40,
        "load_balancers": [
            {
                "address": own,
                "role": "leader" if own == leads else "follower",
                "generation": generation,
                "applied_index": 40,
            }
        ],
        "nodes": [{"id": node, "phase": phases.get(node.replace("-", "_"), "routing")} for node in NODES],
    }
    return StatusReport(1.0, server, status, None)


def reports(*overrides: StatusReport) -> dict[str, StatusReport]:
    """Return healthy reports of all three load balancers, except for those in `overrides`."""
    return {server: report(server) for server in SERVERS} | {override.server: override for override in overrides}


def silent(server: str) -> StatusReport:
    return StatusReport(1.0, server, None, "no connection")


def test_nothing_is_missing_when_all_agree() -> None:
    assert missing_for_routing(reports(), SERVERS, NODES) is None


@pytest.mark.parametrize(
    ("odd", "missing"),
    [
        (silent(SERVERS[1]), "10.77.2.11 has not answered (no connection)"),
        (report(SERVERS[2], node_1="joining"), "node-1 is joining on 10.77.2.12"),
        (report(SERVERS[0], leads=None), "10.77.2.10 sees no quorum"),
        (report(SERVERS[0], generation=6), "generation differs: 10.77.2.10 has 6"),
    ],
)
def test_the_reason_for_waiting_is_named(odd: StatusReport, missing: str) -> None:
    assert missing in (missing_for_routing(reports(odd), SERVERS, NODES) or "")


def test_a_load_balancer_without_any_report_is_missing() -> None:
    assert missing_for_routing({}, SERVERS, NODES) == "10.77.2.10 has not answered"
    assert missing_for_agreement({}, SERVERS) == "10.77.2.10 has not answered"


def test_a_node_is_removed_when_no_load_balancer_routes_to_it() -> None:
    gone = [report(server, node_0="failed") for server in SERVERS]
    assert missing_for_removal(reports(*gone), SERVERS, "node-0") is None
    assert missing_for_removal(reports(*gone[1:]), SERVERS, "node-0") == "node-0 still routes on 10.77.2.10"
    assert missing_for_removal(reports(silent(SERVERS[0])), SERVERS, "node-0") == "10.77.2.10 has not answered"


def test_the_leader_is_the_one_all_name() -> None:
    assert leader(reports().values()) == "10.77.2.10"
    assert leader(reports(silent(SERVERS[0])).values()) == "10.77.2.10"
    assert leader(reports(report(SERVERS[0], leads="10.77.2.12:9090")).values()) is None
    assert leader([report(SERVERS[0], leads=None)]) is None


def test_a_new_leader_is_another_one_named_by_all_the_others() -> None:
    others = SERVERS[1:]
    elected = [report(server, leads="10.77.2.11:9090") for server in others]
    assert missing_for_leader(reports(), others, "10.77.2.10") == "10.77.2.10 still leads"
    assert missing_for_leader(reports(elected[0]), others, "10.77.2.10") == "they do not agree on a leader"
    assert missing_for_leader(reports(*elected, silent(SERVERS[0])), others, "10.77.2.10") is None
    assert (
        missing_for_leader(reports(silent(SERVERS[1])), others, "10.77.2.10") == "not every load balancer has answered"
    )


def test_the_scene_has_rates_of_the_last_second_and_totals_of_the_run() -> None:
    topology = Topology("gale", 3, 2)
    ends = topology.endpoints
    old = Sample(5.0, 0.5, {end: RequestCounts() for end in ends})
    old.endpoints[ends[0]].answered("node-0", 0.001)
    new = Sample(10.0, 0.5, {end: RequestCounts() for end in ends})
    for _ in range(10):
        new.endpoints[ends[1]].answered("node-1", 0.001)
    totals = {end: RequestCounts() for end in ends}
    for sample in (old, new):
        for end, counted in sample.endpoints.items():
            totals[end].add(counted)
    latest = reports(holding(SERVERS[0], 0), silent(SERVERS[2]), report(SERVERS[1], node_0="failed"))
    scene = observe(10.0, Act("Title"), topology, [old, new], totals, latest)
    assert scene.lbs == (Row("lb-0", "active", 20), Row("lb-1", "standby", 0), Row("lb-2", "no answer", 0))
    assert (scene.answered, scene.failed) == (11, 0)
    assert line(scene) == (
        "20 requests/s, 0 failed so far; lb-0 active, lb-1 standby, lb-2 no answer;"
        " node-0 failed/healthy 0/s, node-1 healthy 20/s"
    )
    rows = Console(width=80).render_lines(board(replace(scene, kept=100, broken=2), ["News."]), pad=False)
    shown = {" ".join("".join(segment.text for segment in row).split()) for row in rows}
    assert shown >= {"Title", "100 open connections: 2 broken", "lb-1 standby 0", f"lb-0 active 20 {'█' * 28}", "News."}


def holding(server: str, number: int) -> StatusReport:
    """Return a report in which the load balancer with this number is active."""
    active = {"address": SERVERS[number].replace(":5555", ":9090"), "addresses": ["10.77.1.50"]}
    return StatusReport(1.0, server, {**report(server).status, "load_balancers": [active]}, None)


@pytest.mark.parametrize(
    ("answers", "roles"),
    [
        ([], ["no power", "no answer", "no answer"]),
        ([holding(server, 0) for server in SERVERS], ["no power", "standby", "standby"]),
        ([holding(SERVERS[0], 0), holding(SERVERS[1], 2), holding(SERVERS[2], 2)], ["no power", "standby", "active"]),
    ],
)
def test_the_scene_ignores_the_last_report_of_a_dead_machine(answers: list[StatusReport], roles: list[str]) -> None:
    latest = {answer.server: answer for answer in answers}
    scene = observe(10.0, Act("", down="lb-0"), Topology("gale", 3, 2), [], {}, latest)
    assert [lb.state for lb in scene.lbs] == roles
    assert all(node.state for node in scene.nodes)
