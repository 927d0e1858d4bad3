"""Tests which flows the cluster's state ends, and for which reason."""

from dataclasses import replace
from typing import Any

import pytest

from gale.core.commands import Announce, Ban, Drain, Goodbye, NotServing, Passed, Report
from gale.core.flow_rules import FlowRules, Reason
from gale.core.state import NodeInfo
from tests.unit.core.services.test_services import NODES, ONE, TWO, WEB, Log, file_of
from tests.unit.states import A, B, C

DNS = {"name": "dns", "port": 53, "protocols": ["tcp", "udp"], "nodes": ["one", "two"], "check": {"http": "/dns"}}


def serving(**keys: Any) -> Log:
    """Return a cluster in which both nodes serve DNS."""
    log = Log(file_of(WEB, node=NODES))
    for address in (A, B, C):
        log.put(Announce(0, address, "", "0.5.0", log.file.as_of((0, 3)), False, address == A, (A, B, C)))
    assert not log.set({**DNS, **keys})
    for node in ("one", "two"):
        log.report(node, "/dns", "up")
    assert log.serving("dns") == [ONE, TWO]
    return log


def rules(log: Log, **removed_here: str) -> FlowRules:
    return FlowRules(log.state, replace(log.state.view(), services=log.state.shared.services), removed_here)


def reasons(log: Log, node: str = "one") -> tuple[Reason | None, ...]:
    """Return why the node's TCP flows and its UDP flows of DNS end."""
    endings = (rules(log).for_member("dns", log.state.nodes[node].number, protocol) for protocol in ("tcp", "udp"))
    return tuple(ending and ending.reason for ending in endings)


@pytest.mark.parametrize(("on_failure", "tcp"), [("keep", None), ("reset", Reason.MEMBER_FAILED)])
def test_udp_leaves_a_failed_member_whatever_the_service_says(on_failure: str, tcp: Reason | None) -> None:
    log = serving(on_failure=on_failure)
    before = rules(log)
    assert reasons(log) == (None, None)
    log.report("one", "/dns", "down")
    assert (reasons(log), reasons(log, "two")) == ((tcp, Reason.MEMBER_FAILED), (None, None))
    assert rules(log).may_move_udp(before, ())
    assert bool(rules(log).newly_failed(before)) == bool(tcp)
    assert not rules(log).newly_failed(rules(log))


def test_udp_leaves_a_failed_node_that_keeps_its_connections() -> None:
    log = serving(on_failure="keep")
    for address in (A, B, C):
        log.put(Report(0, address, (NotServing("one"),)))
    assert log.state.nodes["one"].number in log.state.view().nodes
    assert reasons(log) in ((None, Reason.NODE_FAILED), (None, Reason.NODE_BANNED))


def test_udp_stays_on_the_last_member_until_another_one_serves() -> None:
    log = serving(on_failure="keep")
    for node in ("two", "one"):
        log.report(node, "/dns", "down")
    before, staying = rules(log), [("dns", log.state.nodes["one"].number)]
    assert reasons(log) == (None, None)
    log.report("two", "/dns", "up")
    assert rules(log).may_move_udp(before, staying)


def test_udp_stays_on_a_draining_member_until_it_is_removed_and_tcp_for_good() -> None:
    log = serving()
    log.put(Drain(0, "one", True))
    before, staying = rules(log), [("dns", log.state.nodes["one"].number)]
    assert reasons(log) == (None, None)
    assert not rules(log).may_move_udp(before, staying)
    log.set({**DNS, "nodes": ["two"]})
    assert reasons(log) == (None, Reason.MEMBER_REMOVED)
    assert rules(log).may_move_udp(before, staying), "although no slot has changed"


def test_udp_stays_on_a_backup_when_the_primary_is_back() -> None:
    log = serving()
    log.set({**DNS, "nodes": [{"node": "one", "backup": True}, "two"]})
    assert (log.serving("dns"), reasons(log)) == ([TWO], (None, None))


def test_udp_leaves_a_node_that_was_taken_out_of_the_file() -> None:
    log = serving()
    log.set({key: value for key, value in DNS.items() if key != "nodes"})
    assert reasons(log) == (None, None)
    leaving = replace(log.state.nodes["one"].info, leaving=True)
    for address in (A, B, C):
        log.put(Report(0, address, (Passed(leaving, 3),)))
    assert reasons(log) == (None, Reason.NODE_REMOVED)


def test_the_reason_says_why_a_node_has_left_the_view() -> None:
    log, agent = serving(), NodeInfo("agent", "10.1.0.9")
    assert rules(log, one="it is silent").for_departure("one", ONE, "") == (Reason.NO_QUORUM, "it is silent")
    assert rules(log).for_departure("one", "10.1.0.7", "") == (Reason.NODE_CHANGED, f"it is now at {ONE}")
    assert rules(log).for_departure("forgotten", ONE, "").reason is Reason.NODE_REMOVED
    log.put(Ban(0, "one"))
    reason, cause = rules(log).for_departure("one", ONE, "")
    assert (reason, cause) == (Reason.NODE_BANNED, log.state.transitions[-1].cause)
    log.put(Report(0, A, (Passed(agent, 3), Goodbye("agent"))))
    assert rules(log).for_departure("agent", agent.address, "").reason is Reason.NODE_REMOVED
