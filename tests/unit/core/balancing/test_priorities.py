"""Tests the rules by which a backup waits for better members, and keeps its clients."""

from dataclasses import replace

import gale
from gale.codec.backup import pack_backup
from gale.core.backup import Origin
from gale.core.balancing.first_verdict import awaits_first_verdict
from gale.core.config.config_change import FILE, change_of
from gale.core.flows.flow_rules import FlowRules
from gale.core.health.verdict_reports import verdict_report
from gale.core.state import commands as c
from gale.core.state.cluster_state import ClusterState, NodeInfo
from gale.core.steps import at_once
from tests.unit.core.sample_clusters import NOW_MS, after, announce, installed
from tests.unit.strategies import LOAD_BALANCERS

INFOS = {"a": NodeInfo("a", "10.1.0.1", address6="fd00::1"), "b": NodeInfo("b", "10.1.0.2")}
RELEASE = c.StopWaiting(NOW_MS, {"db": 1})
SEND_BACK = c.Drain(NOW_MS, "b", True), c.Drain(NOW_MS, "b", False)


def configure(order: str = "ab", **keys: object) -> c.Configure:
    nodes = [{"node": name, "priority": priority} for priority, name in enumerate(order)]
    return c.Configure(
        NOW_MS, change_of({"service": [{"name": "db", "port": 81, "nodes": nodes, **keys}]}, FILE, False)
    )


def passes(name: str) -> c.Report:
    return c.Report(NOW_MS, LOAD_BALANCERS[0], (c.Passed(INFOS[name], 1),))


def writers(state: ClusterState) -> str:
    return "".join(name for name, node in state.nodes.items() if node.number in state.slot_owners("db"))


def staying(**keys: object) -> ClusterState:
    return after(installed(), configure(on_recovery="stay", **keys), passes("b"), RELEASE, passes("a"))


def restore(state: ClusterState) -> c.Restore:
    content = at_once(pack_backup(state, Origin(NOW_MS, "", gale.__version__)))
    return c.Restore(NOW_MS, data=content, version=gale.__version__, force=True)


def test_a_backup_waits_until_the_primary_passes_or_the_leader_gives_up():
    state = after(installed(), configure(), passes("b"))
    assert awaits_first_verdict(state, state.shared.by_name["db"])
    assert state.transitions[-1].after == "waits for checks"
    assert [writers(after(state, *then)) for then in ([], [passes("a")], [RELEASE])] == ["", "a", "b"]


def test_no_backup_waits_beside_an_older_version():
    older = announce(LOAD_BALANCERS[2], "0.7.0")
    assert writers(after(installed(), older, configure(), passes("b"))) == "b"
    assert writers(after(installed(), configure(), passes("b"), older)) == "b"


def test_whoever_serves_goes_on_while_a_new_primary_awaits_its_verdict():
    state = after(installed(), configure(), passes("b"), RELEASE)
    assert writers(after(state, configure("cb"))) == "b"
    assert writers(after(state, configure(check={"tcp": True}))) == "b"
    assert writers(after(state, passes("a"), configure("cb"))) == "a"


def test_a_backup_waits_after_a_restore():
    state = after(installed(), restore(after(installed(), configure(), passes("a"), passes("b"))), passes("b"))
    assert (writers(state), writers(after(state, passes("a")))) == ("", "a")


def test_the_choice_follows_a_promoted_backup_and_ends_with_the_key():
    assert writers(after(staying(), configure("ba", on_recovery="stay"))) == "b"
    assert writers(after(staying(), configure())) == "a"


def test_ipv6_clients_get_no_second_writer():
    assert writers(staying(addresses=["203.0.113.1", "2001:db8::1"])) == "b"


def test_a_restore_brings_the_choice_to_a_new_cluster_but_undoes_no_later_one():
    restored = after(installed(), restore(staying()), passes("a"))
    assert (writers(restored), writers(after(restored, passes("b")))) == ("", "b")
    sent_back = after(staying(), *SEND_BACK)
    assert writers(after(sent_back, restore(staying()))) == "a"
    assert writers(after(staying(), restore(sent_back))) == "b"


def test_the_backups_connections_end_only_on_the_way_back():
    def ends(state: ClusterState) -> bool:
        rules = FlowRules(state, replace(state.view(), services=state.shared.services))
        return rules.for_member("db", state.nodes["b"].number, "tcp") is not None

    assert (ends(staying()), ends(after(staying(), *SEND_BACK))) == (False, True)


def test_a_primary_that_returns_from_a_drain_is_no_second_writer():
    drained = after(installed(), configure(on_recovery="stay"), passes("a"), passes("b"), c.Drain(NOW_MS, "a", True))
    returned = after(drained, c.Drain(NOW_MS, "a", False))
    before, now = (FlowRules(s, replace(s.view(), services=s.shared.services)) for s in (drained, returned))
    assert writers(returned) == "b"
    assert [bool(rules.for_member("db", drained.nodes["a"].number, "tcp")) for rules in (before, now)] == [False, True]
    assert now.may_end_backups(before)


def test_the_way_back_does_not_wait_for_a_member_that_has_never_answered():
    state = after(installed(), configure("cab", on_recovery="stay"), passes("b"), c.StopWaiting(NOW_MS, {"db": 2}))
    state = after(state, passes("a"))
    assert (writers(state), writers(after(state, SEND_BACK[0]))) == ("b", "a")


def test_a_replica_that_missed_a_failover_does_not_undo_it():
    base = after(installed(), configure(on_recovery="stay"), passes("a"), passes("b"))
    assert not at_once(verdict_report(base, base, replace(staying(), floating={}), LOAD_BALANCERS[0])).choices
