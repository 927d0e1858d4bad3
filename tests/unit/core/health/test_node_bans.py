"""Tests that bans for failing too often hit a server that comes and goes, and never take a service down."""

import pytest

import gale
from gale.core.config.shared_config import HealthPolicy, Service, SharedConfig
from gale.core.replication.next_proposal import timed_proposal
from gale.core.state.cluster_state import ClusterState, NodeInfo
from gale.core.state.commands import Announce, Ban, Drain, NotServing, Passed, Report, SetClock
from tests.unit.strategies import put

ME, MINUTE_MS, WEEK_MS = "10.0.0.1:9090", 60_000, 7 * 24 * 3_600_000
SHARED = SharedConfig(HealthPolicy(3, 5_000, 5, 5 * MINUTE_MS), (Service("web", 80, 80),))  # as in cmd/lb.toml
SERVERS = {"a": NodeInfo("a", "10.1.0.1"), "b": NodeInfo("b", "10.1.0.2")}


class Site:
    def __init__(self, version: str = gale.__version__) -> None:
        self.state, self.now_ms = ClusterState(), WEEK_MS
        self.commit(Announce(self.now_ms, ME, "", version, SHARED, enforces=False, leads=True))
        self.report(*(Passed(info, 3) for info in SERVERS.values()))

    def commit(self, command) -> None:
        """Commit a command, and whatever the leader proposes after it."""
        self.state, _ = put(self.state, command)
        if timed := timed_proposal(self.state, self.now_ms):
            self.state, _ = put(self.state, timed)
            assert timed_proposal(self.state, self.now_ms) is None

    def report(self, *observations) -> None:
        self.commit(Report(self.now_ms, ME, observations))

    def restart(self, *names: str, times: int = 1, after_ms: int = MINUTE_MS) -> None:
        for _ in range(times):
            self.now_ms += after_ms
            self.report(*map(NotServing, names))
            self.report(*(Passed(SERVERS[name], 3) for name in names))

    @property
    def phases(self) -> list[str]:
        return [node.phase for node in self.state.nodes.values()]


@pytest.mark.parametrize("pause_ms", [WEEK_MS, 5 * MINUTE_MS])
def test_failures_are_forgotten_after_black_list_expiry(pause_ms: int) -> None:
    site = Site()
    site.restart("a", times=20, after_ms=pause_ms)
    assert (site.phases, site.state.nodes["a"].fails) == (["routing", "routing"], 1)


def test_a_server_that_keeps_failing_is_still_banned_for_that_long() -> None:
    site = Site()
    site.restart("a", times=5, after_ms=5 * MINUTE_MS - 1)
    site.now_ms += 5 * MINUTE_MS - 1
    site.report(Passed(SERVERS["a"], 3))
    assert site.phases == ["banned", "routing"]


def test_the_last_member_is_not_banned() -> None:
    site = Site()
    site.commit(Drain(site.now_ms, "b", on=True))
    site.restart("a", times=20)
    assert site.phases == ["routing", "draining"]
    assert all(event.after != "banned" for event in site.state.transitions)


def test_members_that_fail_together_leave_the_service_a_member() -> None:
    site = Site()
    for _ in range(20):
        site.restart("a", "b", after_ms=1_000)
        assert site.state.slot_owners("web")


def test_a_ban_ends_when_the_other_member_fails() -> None:
    site = Site()
    site.restart("a", times=5)
    site.report(NotServing("b"))
    assert site.state.transitions[-1].cause == "its ban ends early, because service web has no other member"
    site.report(Passed(SERVERS["a"], 3))
    assert site.phases == ["routing", "failed"]


@pytest.mark.parametrize("failures", [0, 5])
def test_an_operators_ban_does_not_end_early(failures: int) -> None:
    site = Site()
    site.restart("a", times=failures)
    site.commit(Ban(site.now_ms, "a", for_ms=WEEK_MS))
    site.report(NotServing("b"))
    assert site.phases == ["banned", "failed"]


@pytest.mark.parametrize(("step_ms", "later_ms"), [(-60 * MINUTE_MS, 5 * MINUTE_MS), (WEEK_MS, 0)])
def test_a_step_of_the_clock_keeps_no_failure_longer(step_ms: int, later_ms: int) -> None:
    site = Site()
    site.restart("a", times=4)
    site.now_ms += step_ms
    site.commit(SetClock(site.now_ms, site.state.clock_ms))
    site.restart("a", after_ms=later_ms)
    assert site.state.nodes["a"].fails == 1


def test_the_log_of_0_9_replays_with_its_own_rule() -> None:
    site = Site("0.9.0")
    site.restart("a", "b", times=5, after_ms=WEEK_MS)
    assert site.phases == ["banned", "banned"]
