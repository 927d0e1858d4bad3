"""Tests nodes with only one IP version, and the slot tables of services whose clients have both."""

from dataclasses import replace
from typing import Any

import pytest

from gale.core.balancing.ip_versions import why_clients_are_unserved
from gale.core.changes.edits import Edit, edited, find_members
from gale.core.config.shared_config import SharedConfig
from gale.core.flows.flow_rules import FlowRules
from gale.core.forwarding.plan import SetSlots, plan
from gale.core.forwarding.view import ipv6_table
from gale.core.private_state import apply_alone
from gale.core.state.commands import Announce, Ban, Missed, Report, Unban
from gale.core.steps import at_once
from tests.unit.hostnames import cluster
from tests.unit.service_log import ONE, TWO, WEB, Log, file_of
from tests.unit.states import A, B, C

SIX, OTHER_SIX, WEB6 = "fd00::6", "fd00::7", ipv6_table("web")
DUAL = WEB | {"addresses": ["203.0.113.1", "2001:db8::1"]}
BOTH = {"name": "both", "address": TWO, "address6": "fd00::2"}


def running(service: dict[str, Any], *nodes: dict[str, Any]) -> Log:
    log = cluster(service, node=nodes)
    log.admit()
    return log


def weights(log: Log, table: str) -> dict[str, int]:
    return {log.state.view().nodes[number].address: weight for number, weight in log.state.weights(table).items()}


def test_weights_and_priorities_count_within_each_version() -> None:
    members = [ONE, {"node": "both", "backup": True}, {"node": SIX, "weight": 3}, OTHER_SIX]
    log = running(DUAL | {"nodes": members, "on_recovery": "reset"}, BOTH)
    assert (weights(log, "web"), weights(log, WEB6)) == ({ONE: 1}, {SIX: 3, OTHER_SIX: 1})
    log.put(Ban(0, ONE))
    assert (log.serving("web"), log.serving(WEB6)) == ([TWO], [SIX, OTHER_SIX])
    rules = FlowRules(log.state, replace(log.state.view(), services=log.state.shared.services))
    endings = [rules.for_member(table, log.state.nodes["both"].number, "tcp") for table in ("web", WEB6)]
    assert [ending and ending.reason for ending in endings] == [None, "backup_replaced"]


def test_a_member_moves_no_slot_of_the_other_version() -> None:
    log = running(DUAL, BOTH, {"address": ONE}, {"address": SIX})
    before = log.state.view().slots
    log.put(Ban(0, SIX))
    assert (log.state.view().slots["web"], log.serving(WEB6)) == (before["web"], [TWO])
    log.put(Unban(0, SIX))
    log.admit()
    assert log.state.view().slots == before
    for node in (ONE, SIX):
        log.put(Ban(0, node))
    assert log.serving("web") == [TWO]


def test_a_cluster_with_an_older_load_balancer_keeps_its_rule_until_that_is_upgraded() -> None:
    log = Log(file_of(DUAL, node=[BOTH, {"address": ONE}]), version="0.4.0")
    before = log.state.view()
    for address in (A, B, C):
        assert log.state.view().slots == before.slots
        assert find_members(log.state, "web", ONE)[0].state == "without IPv6"
        log.put(Announce(0, address, "", "0.5.0", SharedConfig(), False, address == A, (A, B, C)))
    after = log.state.view()
    assert (log.serving("web"), after.slots[WEB6]) == ([ONE, TWO], before.slots["web"])
    assert [write.service for write in plan(before, after) if isinstance(write, SetSlots)] == [WEB6, "web"]
    log.put(Announce(0, B, "", "0.4.0", SharedConfig(), False, False, (A, B, C)))
    assert log.state.view().slots == before.slots


def test_without_a_quorum_a_backup_gets_only_clients_of_its_version() -> None:
    log = running(DUAL, BOTH, {"address": ONE, "backup": True})
    view = at_once(apply_alone(log.state, A, Report(0, A, (Missed("both"),))))[0].view()
    assert (list(log.state.tables), view.owners("web"), view.owners(WEB6)) == (
        ["web"],
        {log.state.nodes[ONE].number},
        set(),
    )
    assert WEB6 in view.slots


@pytest.mark.parametrize(
    ("service", "node", "words"),
    [
        (DUAL, ONE, "no healthy member with an IPv6 address"),
        (DUAL, SIX, "no healthy member with an IPv4 address"),
        (WEB, SIX, "no member of service web has an IPv4 address"),
        (WEB | {"addresses": ["2001:db8::1"]}, ONE, "no member of service web has an IPv6 address"),
        (DUAL | {"mode": "l3"}, SIX, 'set tunnel = "ipv6"'),
        (DUAL | {"mode": "l3", "tunnel": "ipv6"}, SIX, ""),
        (DUAL | {"mode": "l2"}, SIX, ""),
    ],
)
def test_a_version_without_members_is_reported(service: dict[str, Any], node: str, words: str) -> None:
    log = running(service, {"address": node})
    text = why_clients_are_unserved(log.state, log.state.shared.by_name["web"])
    assert words in text if words else (text, log.serving("web")) == ("", [node])


def test_members_with_ipv6_addresses_are_edited_and_exported() -> None:
    log = running(DUAL | {"nodes": ["FD00:0::6"]}, {"address": OTHER_SIX})
    assert not log.change(edited(log.state, Edit("web", "add", (f"[{SIX}]:81",))))
    log.admit()
    assert [member.port for member in find_members(log.state, "web", SIX)] == [80, 81]
    assert [member.port for member in find_members(log.state, "web", f"[{SIX}]:81")] == [81]
    tables = log.state.shared.tables()
    assert tables["service"][0]["nodes"] == [SIX, f"[{SIX}]:81"]
    assert file_of(*tables["service"], node=tables["node"]).digest == log.state.shared.digest
    assert "has it too" in log.set(node=[{"address": ONE, "address6": OTHER_SIX}])
