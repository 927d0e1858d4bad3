"""Tests the precedence of the health tracker's mechanisms, by feeding it observations without any event loop."""

import errno
from dataclasses import replace

import pytest

import gale
from gale.core.config.check import PROBE_REASON_PREFIX, Check
from gale.core.config.listed_node import ListedNode
from gale.core.config.shared_config import HealthPolicy, Service, SharedConfig
from gale.core.health.checks.data_paths import OwnSources, tcp_check
from gale.core.health.checks.outliers import LATE_S, SILENCE_COOLDOWN_MS, Outliers
from gale.core.health.checks.retirement import may_leave
from gale.core.health.checks.tally import MACHINE, CheckTarget, ProbeOutcome
from gale.core.health.checks.tracker import Health, HealthTracker
from gale.core.state.cluster_state import DOWN, UP, ClusterState, NodeInfo, Phase
from gale.core.state.commands import Announce, Passed, Report, SetAlive
from gale.core.steps import at_once
from gale.dataplane.balancing.ejections import MemberPort
from tests.unit.minority import ME, NODES, OTHER, THIRD, routing
from tests.unit.strategies import put

WEB = NodeInfo("web", "10.1.0.2")
TIMEOUT_MS = 3_000


class World:
    """A World is one load balancer and one node with gale-node. Votes are committed as soon as they are made."""

    def __init__(self, *listed: ListedNode, fail_open: bool = False) -> None:
        policy = HealthPolicy(1, TIMEOUT_MS, fail_open=fail_open)
        self.file = SharedConfig(policy, (Service("default", 8080, 80),), nodes=listed)
        self.state, _ = put(ClusterState(), Announce(0, ME, "", gale.__version__, self.file, False, leads=True))
        self.tracker = HealthTracker(ME, policy)
        self.tracker.follow_listed_nodes(self.file)
        self.now_ms = 0

    def elapse(
        self, ms: int, serving: bool | None = True, reason: str = "", failing_ports: tuple[int, ...] = ()
    ) -> None:
        """Let time pass, with a heartbeat (unless `serving` is None) and a probe of every target each 250 ms."""
        tracker = self.tracker
        for _ in range(ms // 250):
            self.now_ms += 250
            tracker.tick(self.state, self.file.health, True, self.now_ms)
            if serving is not None:
                tracker.heartbeat(self.state, WEB, serving, reason, self.now_ms)
            changes = at_once(tracker.plan_changes(self.state, self.file, OwnSources("10.0.0.1"), 1))
            tracker.apply_plan(self.state, changes, self.now_ms)
            for target in list(tracker.tallies):
                problem = "no answer within 1 s" if target.check.tcp in failing_ports else ""
                tracker.record_result(self.state, target, ProbeOutcome(problem, False, self.now_ms), self.now_ms)
            for subject in tracker.review(self.state, self.now_ms).subjects:
                tracker.evaluate(self.state, subject, self.now_ms)
            if report := tracker.node_report(self.state, self.now_ms, self.now_ms):
                self.state, _ = put(self.state, report)

    @property
    def health(self) -> Health:
        return self.tracker.health_of((WEB.id, MACHINE), self.now_ms)

    @property
    def phase(self) -> Phase | None:
        return self.state.nodes[WEB.id].phase if WEB.id in self.state.nodes else None


def test_heartbeats_count_only_while_the_second_check_passes() -> None:
    world = World(ListedNode(WEB.id, "", check=Check(tcp=22)))
    world.elapse(2_000, failing_ports=(22,))
    assert world.tracker.second_checks == {WEB.id: WEB.address}
    assert (world.phase, world.health.status) == (None, "")
    world.elapse(1_000)
    assert (world.phase, world.health) == (Phase.ROUTING, Health(UP, ""))
    world.elapse(TIMEOUT_MS + 500, failing_ports=(22,))
    assert (world.phase, world.health) == (Phase.FAILED, Health(DOWN, "tcp 22: no answer within 1 s"))
    world.tracker.follow_listed_nodes(replace(world.file, nodes=()))
    assert not world.tracker.second_checks


def test_a_passing_second_check_does_not_replace_heartbeats() -> None:
    world = World(ListedNode(WEB.id, "", check=Check(tcp=22)))
    world.elapse(1_000)
    world.elapse(TIMEOUT_MS, serving=None)
    assert (world.phase, world.health.status) == (Phase.FAILED, DOWN)


def test_fail_open_overrides_a_failed_probe_while_the_node_accepts_connections() -> None:
    world, reason = World(fail_open=True), f"{PROBE_REASON_PREFIX} answers 500"
    world.elapse(1_000)
    world.elapse(3 * TIMEOUT_MS, serving=False, reason=reason)
    assert (world.phase, world.health) == (Phase.ROUTING, Health(UP, reason))
    assert [condition.code for condition in world.tracker.conditions(world.state) if condition] == ["fail_open"]
    world.elapse(TIMEOUT_MS + 500, serving=False, reason=reason, failing_ports=(80,))
    assert (world.phase, world.health) == (Phase.FAILED, Health(DOWN, reason))


def test_fail_open_does_not_override_silence() -> None:
    world = World(fail_open=True)
    world.elapse(1_000)
    world.elapse(1_000, serving=False, reason=f"{PROBE_REASON_PREFIX} answers 500")
    world.elapse(TIMEOUT_MS, serving=None)
    assert world.phase is Phase.FAILED
    world.elapse(250, serving=None)
    assert world.health == Health(DOWN, "")


@pytest.mark.parametrize(
    ("error_number", "ejected"),
    [(errno.ECONNREFUSED, True), (errno.ETIMEDOUT, True), (errno.EADDRNOTAVAIL, False), (errno.EMFILE, False)],
)
def test_a_port_is_ejected_only_for_errors_that_are_its_own(error_number: int, ejected: bool) -> None:
    outliers, port = Outliers(), MemberPort(7, 80, 1, 4)
    assert outliers.record(port, CheckTarget(WEB.address, tcp_check(80)), "failed", error_number, 0.0) is ejected
    assert outliers.reasons() == ((((7, 80), f"{WEB.address} port 80: failed"),) if ejected else ())


def test_a_late_response_ejects_early_unless_clients_are_bound_to_the_member() -> None:
    outliers, port = Outliers(), MemberPort(7, 80, 1, 4)
    assert not outliers.record(port, CheckTarget(WEB.address, tcp_check(80)), "", 0, took_s=0.1)
    assert outliers.eject_after_s(port, has_affinity=False) == pytest.approx(LATE_S + 0.2)
    assert outliers.eject_after_s(port, has_affinity=True) is None


def test_silent_nodes_are_probed_one_at_a_time_and_not_again_at_once() -> None:
    outliers = Outliers()
    chosen = [outliers.next_silent_node([1, 2], now_ms) for now_ms in (0, 40, 80, SILENCE_COOLDOWN_MS)]
    assert chosen == [1, 2, None, 1]


def test_a_drained_node_leaves_when_no_living_load_balancer_may_have_a_flow_of_it() -> None:
    leaving = replace(NODES[0], leaving=True)
    state, _ = put(routing(), Report(0, ME, (Passed(leaving, 3),)))
    node = state.nodes[leaving.id]
    assert may_leave(state, node, {ME: 0, OTHER: 0, THIRD: 0})
    assert not may_leave(state, node, {ME: 0, OTHER: 0, THIRD: 1})
    assert not may_leave(state, node, {ME: 0, OTHER: 0, THIRD: None})
    assert not may_leave(state, state.nodes[NODES[1].id], {}), "it still gets new flows"
    state, _ = put(state, SetAlive(0, THIRD, False))
    assert may_leave(state, node, {ME: 0, OTHER: 0, THIRD: None})
