"""Tests which flows the cluster's state ends, and for which reason."""

import math
from dataclasses import replace
from typing import Any

import pytest

from gale.core.flows.flow_rules import COPY_AGE_MAX_S, FlowRules, Reason, idle_limit_s
from gale.core.state.cluster_state import NodeInfo
from gale.core.state.commands import Ban, Drain, Goodbye, NotServing, Passed, Report
from tests.unit.hostnames import cluster
from tests.unit.service_log import NODES, ONE, TWO, WEB, Log
from tests.unit.states import A, B, C

DNS = {"name": "dns", "port": 53, "protocols": ["tcp", "udp"], "nodes": ["one", "two"], "check": {"http": "/dns"}}


def serving(**keys: Any) -> Log:
    """Return a cluster in which both nodes serve DNS."""
    log = cluster(WEB, node=NODES)
    log.admit()
    assert not log.set({**DNS, **keys})
    for node in ("one", "two"):
        log.report(node, "/dns", "up")
    assert log.serving("dns") == [ONE, TWO]
    return log


def rules(log: Log, is_private: bool = False) -> FlowRules:
    return FlowRules(log.state, replace(log.state.view(), services=log.state.shared.services), is_private)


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


def test_the_cause_names_the_check_of_the_flows_own_service() -> None:
    log = serving()
    assert not log.set({**DNS, "name": "ntp", "port": 123, "check": {"http": "/ntp"}})
    for path, result in (("/ntp", "up"), ("/dns", "down"), ("/ntp", "down")):
        log.report("one", path, result)
    for service in ("dns", "ntp"):
        ending = rules(log).for_member(service, log.state.nodes["one"].number, "tcp")
        assert ending == (Reason.MEMBER_FAILED, f"its check for {service} says down")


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
    assert rules(log).for_departure("one", "10.1.0.7", "") == (Reason.NODE_CHANGED, f"it is now at {ONE}")
    assert rules(log).for_departure("forgotten", ONE, "").reason is Reason.NODE_REMOVED
    log.put(Ban(0, "one"))
    reason, cause = rules(log).for_departure("one", ONE, "")
    assert rules(log, is_private=True).for_departure("one", ONE, "") == (Reason.NO_QUORUM, cause)
    assert (reason, cause) == (Reason.NODE_BANNED, log.state.transitions[-1].cause)
    log.put(Report(0, A, (Passed(agent, 3), Goodbye("agent"))))
    assert rules(log).for_departure("agent", agent.address, "").reason is Reason.NODE_REMOVED


RANKED = ["one", {"node": "two", "backup": True}, {"node": "two", "port": 54, "priority": 2}]


def ranked(**keys: Any) -> Log:
    """Return a cluster whose DNS has three healthy members, of which each has another priority."""
    log = serving()
    assert not log.set({**DNS, "nodes": [*RANKED[:2], {**RANKED[2], "check": {"http": "/last"}}], **keys})
    log.report("two", "/last", "up")
    return log


def replaced(log: Log) -> list[str]:
    """Return the members whose flows end because a better one serves. TCP and UDP must agree."""
    endings = {
        member.name: {rules(log).for_member("dns", member.number, protocol) for protocol in ("tcp", "udp")}
        for member in log.state.members_of(log.state.shared.by_name["dns"])
    }
    return [name for name, both in endings.items() if {end and end.reason for end in both} == {Reason.BACKUP_REPLACED}]


def test_backups_take_over_in_the_order_of_their_priority() -> None:
    log = ranked()
    steps = [("one", "down", TWO), ("two", "down", f"{TWO}:54"), ("two", "up", TWO), ("one", "up", ONE)]
    assert log.serving("dns") == [ONE]
    for node, result, expected in steps:
        log.report(node, "/dns", result)
        assert (log.serving("dns"), replaced(log)) == ([expected], [])
    assert reasons(log, "two") == (None, None), "flows stay on a backup when the primary is back"
    assert log.restored() == log.state


def test_members_with_one_priority_share_the_flows_and_backup_means_priority_1() -> None:
    log = serving()
    log.set({**DNS, "nodes": [{"node": "one", "priority": 1}, {"node": "two", "backup": True}]})
    assert log.serving("dns") == [ONE, TWO]
    log.set({**DNS, "nodes": [{"node": "one", "priority": 2, "backup": True}, {"node": "two", "backup": True}]})
    assert log.serving("dns") == [TWO]


def test_on_recovery_ends_the_flows_of_every_member_behind_the_one_that_serves() -> None:
    log = ranked(on_recovery="reset", on_failure="keep")
    for node in ("one", "two"):
        log.report(node, "/dns", "down")
    assert replaced(log) == []
    for node, expected in (("two", ["two:54"]), ("one", ["two", "two:54"])):
        before = rules(log)
        log.report(node, "/dns", "up")
        assert replaced(log) == expected
        assert rules(log).may_end_backups(before)
    assert not rules(log).may_end_backups(rules(log))
    log.put(Drain(0, "one", True))
    assert replaced(log) == ["two:54"], "a drained member keeps its flows when a worse one takes over"


@pytest.mark.parametrize(("result", "expected"), [("up", ["two"]), ("down", [])])
def test_a_last_resort_replaces_a_draining_backup_only_once_it_is_healthy(result: str, expected: list[str]) -> None:
    log = serving()
    backup = {"node": "two", "backup": True, "check": DNS["check"]}
    service = {key: value for key, value in DNS.items() if key != "check"} | {"on_recovery": "reset"}
    assert not log.set({**service, "nodes": [backup]})
    assert not log.set({**service, "nodes": [{"node": "one", "port": 54}, backup]})
    assert log.serving("dns") == [TWO]
    log.put(Drain(0, "two", True))
    assert (log.serving("dns"), replaced(log)) == ([f"{ONE}:54"], [])
    before = rules(log)
    log.report("one", "54", result)
    assert replaced(log) == expected
    assert rules(log).may_end_backups(before) == bool(expected)


def test_turning_on_recovery_on_ends_flows_although_no_slot_moves() -> None:
    before, after = rules(ranked()), rules(ranked(on_recovery="reset"))
    assert before.view.slots == after.view.slots
    assert after.may_end_backups(before)


def test_the_timestamp_of_a_copy_does_not_prove_that_a_connection_is_idle() -> None:
    day_s = 86_400
    assert idle_limit_s(50, held_s=49) == idle_limit_s(day_s, held_s=COPY_AGE_MAX_S - 1) == math.inf
    assert idle_limit_s(50, held_s=50) == 50
    assert idle_limit_s(day_s, held_s=COPY_AGE_MAX_S) == day_s + COPY_AGE_MAX_S
