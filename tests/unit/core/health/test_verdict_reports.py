"""Tests how the verdicts from a time without a quorum enter the log, and how they are stored until then."""

from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from gale.codec.commands import decode, encode
from gale.codec.verdicts import decode_verdicts, entries
from gale.core.config.config_change import FILE, Change
from gale.core.health.verdict_reports import verdict_report
from gale.core.private_state import apply_alone, private_copy
from gale.core.replication.log_limits import too_long
from gale.core.state.cluster_state import Answer, NodeInfo, Phase
from gale.core.state.commands import Ban, Drain, Goodbye, NotServing, Passed, Report, ReportVerdicts, Resolve
from gale.core.state.listed_nodes import info_of
from gale.core.state.outcome import Rejected
from gale.core.steps import at_once
from tests.unit.hostnames import HOST, NODE, THREE, cluster, resolve
from tests.unit.service_log import NODES, ONE, TWO, WEB, file_of
from tests.unit.states import A
from tests.unit.strategies import LOAD_BALANCERS, PLAIN, commands, configure, proposed, put, reports, started

SAMPLE = Path(__file__).parents[2] / "samples" / "verdicts-format-1"


def alone(state, *decisions, me=A):
    state = at_once(private_copy(state, ReportVerdicts(0, me)))
    for command in decisions:
        state, _ = at_once(apply_alone(state, me, command(state) if callable(command) else command))
    return state


def reported(private, base, log, me=A):
    for part in entries(at_once(verdict_report(private, base, log, me))):
        entry = encode(proposed(part, 1))
        assert not too_long(len(entry) + 100)
        log, outcome = put(log, decode(entry).command)
        assert not isinstance(outcome, Rejected)
    return log


def forwarding(state):
    return replace(state.view(), generation=0)


def admit(state):
    return Report(0, A, tuple(Passed(info_of(node, 3), 3) for node in state.shared.listed.values()))


def moved_twice():
    """Return a log, and a private state in which the host name's third address has the number of its first one."""
    log = cluster(WEB, node=[NODE])
    resolve(log, ONE)
    second, third = (Resolve(0, {HOST: Answer((address,))}) for address in (TWO, THREE))
    return log, alone(log.state, second, admit, Report(0, A, (Goodbye(*log.state.nodes),)), third, admit)


def as_configured(report):
    """Give each listed node one description. It comes from the configuration, which needs a quorum to change."""

    def listed(node):
        return NodeInfo(node.id, f"10.1.1.{ord(node.id[0])}", reports_to=3, leaving=node.leaving, agentless=True)

    observations = (
        replace(each, node=listed(each.node)) if isinstance(each, Passed) and each.node.agentless else each
        for each in report.observations
    )
    return replace(report, observations=tuple(observations))


histories = st.lists(reports.map(as_configured), max_size=8)


@pytest.mark.thorough("random logs")
@settings(max_examples=60, suppress_health_check=[HealthCheck.too_slow])
@given(histories, histories, st.lists(commands, max_size=6))
def test_the_log_forwards_like_the_survivor_and_stays_valid_whatever_came_between(before, own, between):
    base, me = started(), LOAD_BALANCERS[0]
    for command in before:
        base, _ = put(base, command)
    private, log = alone(base, *(replace(report, load_balancer=me) for report in own), me=me), base
    assert forwarding(reported(private, base, log, me)) == forwarding(private)
    for command in between:
        log, _ = put(log, command)
    log = reported(private, base, log, me)
    numbers = [number for node in log.nodes.values() for number in node.numbers]
    assert len(set(numbers)) == len(numbers)
    assert all(table.numbers == log.weights(name).keys() for name, table in log.tables.items())


def test_a_banned_node_does_not_hide_that_the_former_node_at_its_address_has_left():
    me, spare = LOAD_BALANCERS[0], Passed(NodeInfo("spare", "10.1.0.99"), 2)
    base, _ = put(started(), configure(PLAIN))
    base, _ = put(base, Report(0, me, (spare,)))  # A service's last member is not banned.
    moved = Passed(replace(base.nodes["a"].info, address=base.nodes["b"].info.address), 2)
    steps = Goodbye("b"), NotServing("a"), moved, NotServing("a")
    private = alone(base, *(Report(0, me, (step,)) for step in steps), me=me)
    assert [reported(private, base, base, me).nodes[name].phase for name in "ab"] == [Phase.BANNED, Phase.LEFT]


def test_an_address_that_both_sides_have_given_away_stays_with_the_survivors_node():
    me, other = LOAD_BALANCERS[:2]
    ours, theirs = (Passed(NodeInfo(name, "10.1.0.99"), 2) for name in ("ours", "theirs"))
    private = alone(started(), Report(0, me, (ours,)), me=me)
    log, _ = put(started(), Report(0, other, (theirs,)))
    assert log.nodes["theirs"].phase is Phase.ROUTING
    log = reported(private, started(), log, me)
    assert (log.nodes["ours"].phase, log.nodes["theirs"].phase) == (Phase.ROUTING, Phase.FAILED)
    assert not log.nodes["theirs"].checks, "its votes would lock the other node out"


def test_the_new_addresses_of_a_host_name_keep_their_numbers_and_the_old_one_stays_gone():
    log, private = moved_twice()
    base = log.state
    resolve(log, THREE)  # The returning leader is quicker.
    log.state = reported(private, base, log.state)
    assert (forwarding(log.state), log.serving("web"), log.restored()) == (forwarding(private), [TWO, THREE], log.state)


def test_a_report_undoes_no_ban_drain_or_renaming_that_came_before_it():
    log = cluster(WEB, node=NODES)
    base, private = log.state, alone(log.state, admit)
    log.admit()
    log.put(Ban(0, "one"))
    log.put(Drain(0, "two", True))
    assert not log.change(Change.to(FILE, file_of(WEB, node=[NODES[0], {"name": "new", "address": TWO}])))
    phases = {name: node.phase for name, node in reported(private, base, log.state).nodes.items()}
    assert phases == {"one": Phase.BANNED, "new": Phase.DRAINING}


def test_a_report_brings_back_no_address_that_the_log_has_changed_or_banned():
    log = cluster(WEB, node=[NODE])
    resolve(log, ONE)
    moving, renamed = NodeInfo("moving", "10.2.0.1"), NodeInfo("old", "10.2.0.3")
    log.put(Report(0, A, (Passed(moving, 3), Passed(renamed, 3))))
    own = Goodbye("moving"), Goodbye("old"), Passed(replace(renamed, id="new"), 3)
    base, private = log.state, alone(log.state, Report(0, A, own))
    log.put(Resolve(0, {HOST: Answer((TWO,))}))
    log.put(Report(0, A, (Goodbye("moving"), Passed(replace(moving, address="10.2.0.2"), 3))))
    log.put(Ban(0, "old"))
    log.state = reported(private, base, log.state)
    assert (log.serving("web"), log.state.answers[HOST].addresses) == ([ONE, "10.2.0.2"], (TWO,))


def test_a_large_report_arrives_whole_and_a_repeated_one_adds_no_event():
    base = cluster(WEB).state
    infos = (NodeInfo(f"web-{number}", f"10.2.{number // 200}.{number % 200 + 1}") for number in range(300))
    private = alone(base, Report(0, A, tuple(Passed(info, 3) for info in infos)))
    log = reported(private, base, reported(private, base, base))
    assert (forwarding(log), log.transitions) == (forwarding(private), private.transitions)


def test_the_stored_sample_opens_whole_and_damage_is_noticed():
    (log, private), content = moved_twice(), SAMPLE.read_bytes()
    restored = at_once(private_copy(log.state, decode_verdicts(content, log.state)))
    assert (forwarding(restored), restored.transitions) == (forwarding(private), private.transitions)
    assert decode_verdicts(content, replace(log.state, birth="another cluster")) is None
    for damaged in (b"", content[:-1], content[:7] + b"\2" + content[8:]):
        with pytest.raises(ValueError, match="damaged"):
            decode_verdicts(damaged, log.state)
