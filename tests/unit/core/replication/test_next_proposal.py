"""Tests which command a load balancer proposes next in each situation."""

from dataclasses import replace

import gale
from gale.core.config.shared_config import HealthPolicy, Service, SharedConfig
from gale.core.replication.next_proposal import next_proposal
from gale.core.state.cluster_state import ClusterState, NodeInfo
from gale.core.state.commands import Announce, Command, LiftBans, Missed, Passed, Report, SetAlive
from tests.unit.states import applied
from tests.unit.strategies import put

A, B = "10.0.0.1:9090", "10.0.0.2:9090"
SHARED = SharedConfig(HealthPolicy(1, 3_000, 1, 10_000), (Service("default", 8080, 80),))
ME = Announce(0, A, "10.0.0.1:5555", gale.__version__, SHARED, enforces=False, leads=False)
PEER = replace(ME, load_balancer=B)


def state_after(*commands: Command) -> ClusterState:
    return applied(ClusterState(), *commands)


def proposal(state: ClusterState, *, leads: bool, connected: frozenset[str] = frozenset({A, B})) -> Command | None:
    return next_proposal(state, ME, leads=leads, connected=connected, time_ms=50_000)


def test_a_new_or_changed_load_balancer_announces_itself() -> None:
    announcement = replace(ME, time_ms=50_000)
    assert proposal(state_after(), leads=False) == announcement
    assert proposal(state_after(replace(ME, version="0.0.9")), leads=False) == announcement
    assert proposal(state_after(ME), leads=False) is None


def test_a_new_leader_makes_its_configuration_the_reference() -> None:
    assert proposal(state_after(ME), leads=True) == replace(ME, time_ms=50_000, leads=True)
    assert proposal(state_after(replace(ME, leads=True)), leads=True, connected=frozenset({A})) is None


def test_the_leader_records_which_load_balancers_are_alive() -> None:
    state = state_after(replace(ME, leads=True), PEER)
    lost = proposal(state, leads=True, connected=frozenset({A}))
    assert lost == SetAlive(50_000, B, False)
    state, _ = put(state, lost)
    assert proposal(state, leads=True, connected=frozenset({A})) is None
    assert proposal(state, leads=True) == SetAlive(50_000, B, True)
    assert proposal(state, leads=False) is None


def test_the_leader_lifts_bans_that_have_ended_and_no_others() -> None:
    passed = Passed(NodeInfo("web", "10.1.0.1"), 1), Passed(NodeInfo("spare", "10.1.0.2"), 1)
    for banned_at_ms, due in ((40_000, LiftBans(50_000)), (40_001, None)):
        state = state_after(replace(ME, leads=True), Report(0, A, passed), Report(banned_at_ms, A, (Missed("web"),)))
        assert proposal(state, leads=True, connected=frozenset({A})) == due
