"""Tests that a wrong clock leaves no ban, slow start or token behind that lasts longer than it should."""

import pytest

import gale
from gale.core.balancing.slow_start import step_is_due
from gale.core.config.shared_config import HealthPolicy, Service, SharedConfig
from gale.core.replication.cluster_time import correction
from gale.core.state.cluster_state import ClusterState, NodeInfo
from gale.core.state.commands import AddJoinToken, Announce, Ban, BanClients, Barrier, Passed, Report
from tests.unit.states import applied
from tests.unit.strategies import LOAD_BALANCERS

ME = LOAD_BALANCERS[0]
NOW_MS, HOUR_MS = 1_800_000_000_000, 3_600_000
SHARED = SharedConfig(HealthPolicy(checks_before_routing=1), (Service("web", 80, 80, slow_start_ms=60_000),))
NODES = NodeInfo("slow", "10.1.0.1"), NodeInfo("banned", "10.1.0.2")


def busy(time_ms: int, version: str = gale.__version__) -> ClusterState:
    """Return a state in which a slow start, two bans of an hour, an endless ban and a token began at this time."""
    return applied(
        ClusterState(),
        Announce(time_ms, ME, "", version, SHARED, False, True, (ME,)),
        Report(time_ms, ME, tuple(Passed(node, 1) for node in NODES)),
        Ban(time_ms, "banned", HOUR_MS),
        BanClients(time_ms, ("192.0.2.1",), True, for_ms=HOUR_MS),
        BanClients(time_ms, ("192.0.2.2",), True),
        AddJoinToken(time_ms, "0" * 8, "lb", bytes(32), HOUR_MS // 2),
    )


def timers(state: ClusterState) -> tuple[object, ...]:
    return state.clock_ms, state.nodes, list(state.bans.items())


@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize("error_ms", [2 * HOUR_MS, 9_600 * HOUR_MS])
def test_what_began_while_the_clock_was_ahead_ends_on_time(error_ms: int, is_restarted: bool) -> None:
    state = busy(NOW_MS + error_ms)
    assert not step_is_due(state, NOW_MS + 30_000)
    state = applied(state, correction(state, NOW_MS, 0 if is_restarted else -error_ms))
    assert (timers(state), state.join_tokens) == (timers(busy(NOW_MS)), busy(NOW_MS).join_tokens)
    assert step_is_due(state, NOW_MS + 30_000)
    assert correction(state, NOW_MS, 0) is None


def test_a_step_forward_ends_no_ban_and_prolongs_no_token() -> None:
    before = busy(NOW_MS - 48 * HOUR_MS)
    state = applied(before, correction(before, NOW_MS, 48 * HOUR_MS))
    assert (timers(state), state.join_tokens) == (timers(busy(NOW_MS)), before.join_tokens)


@pytest.mark.parametrize("error_ms", [HOUR_MS // 6, 9_600 * HOUR_MS])
def test_a_follower_that_is_ahead_moves_nothing_that_began_earlier(error_ms: int) -> None:
    state = applied(busy(NOW_MS), Barrier(NOW_MS + error_ms))
    state = applied(state, correction(state, NOW_MS, 0))
    assert (timers(state), state.join_tokens) == (timers(busy(NOW_MS)), busy(NOW_MS).join_tokens)


def test_small_differences_and_older_load_balancers_cause_no_entry() -> None:
    assert correction(busy(NOW_MS + 30_000), NOW_MS, 1_000) is None
    assert correction(busy(NOW_MS + HOUR_MS, "0.5.0"), NOW_MS, 0) is None
