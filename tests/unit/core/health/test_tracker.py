"""Tests the precedence of the health tracker's mechanisms, the ejection of ports, and when a drained node leaves."""

import errno
from dataclasses import replace

import pytest

from gale.core.config.check import PROBE_REASON_PREFIX
from gale.core.health.checks.data_paths import tcp_check
from gale.core.health.checks.outliers import LATE_S, SILENCE_COOLDOWN_MS, Outliers
from gale.core.health.checks.retirement import may_leave
from gale.core.health.checks.tally import MACHINE, CheckTarget
from gale.core.health.checks.tracker import Health
from gale.core.state.cluster_state import DOWN, UP, NodeInfo
from gale.core.state.commands import Passed, Report, SetAlive
from gale.dataplane.balancing.ejections import MemberPort
from tests.unit import states
from tests.unit.check_rig import FAIL_OPEN, PASSING, SILENT, WEB, A, Rig
from tests.unit.check_rig import rig_fixture as rig_fixture
from tests.unit.strategies import LOAD_BALANCERS, put

SECOND_CHECK = '[[node]]\nname = "agent"\ncheck = { tcp = 22 }'
AGENT, ERROR_500 = NodeInfo("agent", A), f"{PROBE_REASON_PREFIX} answers 500"


def elapse(rig: Rig, seconds: int, reason: str | None = "", silent_port: int = 0) -> tuple[str | None, Health]:
    """Let the agent send heartbeats with this reason for not serving, or none. Return its phase and its health."""
    rig.answer = lambda _, check: SILENT if check.tcp == silent_port else PASSING
    for _ in range(2 * seconds):
        if reason is not None:
            rig.lb.heartbeats.check(AGENT, not reason, reason)
        rig.wait(0.5)
    node = rig.lb.state.nodes.get(AGENT.id)
    return node and node.phase, rig.lb.health.health_of((AGENT.id, MACHINE), rig.clock.now_ms)


def test_an_agent_with_a_second_check_is_healthy_only_while_both_pass(rig: Rig) -> None:
    rig.load(WEB + SECOND_CHECK)
    phase, health = elapse(rig, 2, silent_port=22)
    assert (phase, health.status, rig.lb.health.second_checks) == (None, "", {AGENT.id: A})
    assert elapse(rig, 6) == ("routing", Health(UP, ""))
    assert elapse(rig, 7, silent_port=22) == ("failed", Health(DOWN, "tcp 22: no answer within 1 s"))
    assert elapse(rig, 8) == ("routing", Health(UP, ""))
    phase, health = elapse(rig, 5, reason=None)
    assert (phase, health.status) == ("failed", DOWN)
    rig.load(WEB)
    assert not rig.lb.health.second_checks


@pytest.mark.parametrize(("reason", "silent_port"), [(ERROR_500, 80), (None, 0)], ids=["silent port", "silent agent"])
def test_fail_open_overrides_a_failed_probe_but_no_silence(rig: Rig, reason: str | None, silent_port: int) -> None:
    rig.load(WEB + FAIL_OPEN)
    elapse(rig, 3)
    assert elapse(rig, 15, ERROR_500) == ("routing", Health(UP, ERROR_500))
    assert [condition.code for condition in rig.lb.health.conditions(rig.lb.state) if condition] == ["fail_open"]
    assert elapse(rig, 6, reason, silent_port) == ("failed", Health(DOWN, reason or ""))


@pytest.mark.parametrize(
    ("error_number", "ejected"),
    [(errno.ECONNREFUSED, True), (errno.ETIMEDOUT, True), (errno.EADDRNOTAVAIL, False), (errno.EMFILE, False)],
)
def test_a_port_is_ejected_only_for_errors_that_are_its_own(error_number: int, ejected: bool) -> None:
    outliers, port = Outliers(), MemberPort(7, 80, 1, 4)
    assert outliers.record(port, CheckTarget(A, tcp_check(80)), "failed", error_number, 0.0) is ejected
    assert outliers.reasons() == ((((7, 80), f"{A} port 80: failed"),) if ejected else ())


def test_a_late_response_ejects_early_unless_clients_are_bound_to_the_member() -> None:
    outliers, port = Outliers(), MemberPort(7, 80, 1, 4)
    assert not outliers.record(port, CheckTarget(A, tcp_check(80)), "", 0, took_s=0.1)
    assert outliers.eject_after_s(port, has_affinity=False) == pytest.approx(LATE_S + 0.2)
    assert outliers.eject_after_s(port, has_affinity=True) is None


def test_silent_nodes_are_probed_one_at_a_time_and_not_again_at_once() -> None:
    outliers = Outliers()
    chosen = [outliers.next_silent_node([1, 2], now_ms) for now_ms in (0, 40, 80, SILENCE_COOLDOWN_MS)]
    assert chosen == [1, 2, None, 1]


def test_a_drained_node_leaves_when_no_living_load_balancer_may_have_a_flow_of_it() -> None:
    me, other, third = LOAD_BALANCERS
    leaving = replace(states.WEB, leaving=True)
    state, _ = put(states.routing(states.WEB, states.DB), Report(0, me, (Passed(leaving, 3),)))
    node = state.nodes["web"]
    assert may_leave(state, node, {me: 0, other: 0, third: 0})
    assert not may_leave(state, node, {me: 0, other: 0, third: 1})
    assert not may_leave(state, node, {me: 0, other: 0, third: None})
    assert not may_leave(state, state.nodes["db"], {}), "it still gets new flows"
    state, _ = put(state, SetAlive(0, third, False))
    assert may_leave(state, node, {me: 0, other: 0, third: None})
