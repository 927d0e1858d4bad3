"""Tests that the failure detector reports changes to the log, and not every heartbeat."""

from dataclasses import replace

import pytest
from hypothesis import given

import gale
from gale.codec.commands import encode
from gale.core.config.shared_config import HealthPolicy, Service, SharedConfig
from gale.core.health.checks.failure_detector import RECOVERY_MAX_MS, FailureDetector
from gale.core.replication.log_limits import ENTRY_MAX
from gale.core.state.cluster_state import MAX_NODES, ClusterState, NodeInfo, Phase
from gale.core.state.commands import (
    Announce,
    Goodbye,
    LiftBans,
    Missed,
    NotServing,
    Observation,
    Passed,
    Report,
    max_encoded_size,
)
from tests.unit import hostnames
from tests.unit.strategies import observations, proposed, put

ME = "10.0.0.1:9090"
WEB = NodeInfo("web", "10.1.0.1")
TIMEOUT_MS = 3_000
SHARED = SharedConfig(HealthPolicy(3, TIMEOUT_MS, 1, 10_000), (Service("default", 8080, 80),))


class World:
    """A World is one load balancer whose reports are committed as soon as they are made."""

    def __init__(self) -> None:
        announce = Announce(0, ME, "10.0.0.1:5555", gale.__version__, SHARED, enforces=False, leads=True)
        self.state, _ = put(ClusterState(), announce)
        self.detector = FailureDetector(ME)
        self.now_ms = 0

    def elapse(self, ms: int) -> None:
        for _ in range(ms // 50):
            self.now_ms += 50
            self.detector.tick(self.state, self.now_ms)

    def check(self, serving: bool = True) -> None:
        self.detector.record(WEB, serving, self.now_ms)

    def report(self) -> tuple[Observation, ...]:
        due = self.detector.due(self.state, self.now_ms)
        self.state, _ = put(self.state, Report(self.now_ms, ME, due))
        return due

    def routing(self) -> "World":
        for _ in range(3):
            self.check()
            self.report()
        assert self.state.nodes["web"].phase is Phase.ROUTING
        return self


@pytest.fixture
def world() -> World:
    """Provide a world in which the node is healthy."""
    return World().routing()


@pytest.mark.parametrize("checks", [1, 5])
def test_heartbeats_are_reported_only_until_three_are_counted(checks: int) -> None:
    world = World()
    reports = []
    for _ in range(6):
        for _ in range(checks):  # Several before a report count as one.
            world.check()
        reports.append(world.report())
        assert world.report() == ()
        world.elapse(1_000)
    assert reports == [(Passed(WEB, 1),), (Passed(WEB, 2),), (Passed(WEB, 3),), (), (), ()]


def test_silence_for_the_timeout_is_reported_until_the_log_has_it(world: World) -> None:
    world.elapse(TIMEOUT_MS - 50)
    assert world.report() == ()
    world.elapse(50)
    assert world.detector.due(world.state, world.now_ms) == (Missed("web"),)  # This report is lost.
    assert world.report() == (Missed("web"),)
    assert world.report() == ()


def test_time_in_which_this_process_did_not_run_is_not_held_against_a_node(world: World) -> None:
    world.elapse(50)
    world.now_ms += 10 * TIMEOUT_MS
    world.detector.tick(world.state, world.now_ms)
    assert world.report() == ()
    world.elapse(TIMEOUT_MS)
    assert world.report() == (Missed("web"),)


def test_a_node_that_only_the_log_knows_is_missed_too(world: World) -> None:
    world.detector = FailureDetector(ME)
    world.detector.tick(world.state, world.now_ms)
    world.elapse(TIMEOUT_MS)
    assert world.report() == (Missed("web"),)


def test_goodbye_and_not_serving_are_reported_once(world: World) -> None:
    world.check(serving=False)
    assert world.report() == (NotServing("web"),)
    world.state, _ = put(world.state, Report(0, ME, (Passed(WEB, 1),)))
    assert world.report() == ()  # Each heartbeat is reported at most once.
    world = World().routing()
    world.detector.goodbye("web")
    assert world.report() == (Goodbye("web"),)
    assert world.report() == ()


def test_a_banned_node_is_ignored_and_counts_from_one_afterwards(world: World) -> None:
    other = Passed(NodeInfo("other", "10.1.0.2"), 3)  # A service's last member is not banned.
    world.state, _ = put(world.state, Report(world.now_ms, ME, (other,)))
    world.state, _ = put(world.state, Report(world.now_ms, ME, (Missed("web"),)))
    assert world.state.nodes["web"].phase is Phase.BANNED
    world.check()
    assert world.report() == ()
    world.state, _ = put(world.state, LiftBans(world.now_ms + 10_000))
    world.check()
    assert world.report() == (Passed(WEB, 1),)


def test_a_report_holds_no_more_than_a_command_may_and_the_rest_follows() -> None:
    world = World()
    infos = [NodeInfo(f"n{i}", f"10.2.{i // 250}.{i % 250}", 1, ("x" * 64,) * 64) for i in range(40)]
    for info in infos:
        world.detector.record(info, True, 0)
    reported: list[str] = []
    while due := world.detector.due(world.state, world.now_ms):
        proposal = proposed(Report(0, ME, due), 1)
        assert len(encode(proposal)) < ENTRY_MAX
        reported += [observation.node.id for observation in due if isinstance(observation, Passed)]
    assert reported == [info.id for info in infos]


@given(observations)
def test_no_observation_is_longer_in_the_log_than_it_is_counted(observation: Observation) -> None:
    empty = len(encode(proposed(Report(0, ME, ()), 1)))
    assert len(encode(proposed(Report(0, ME, (observation,)), 1))) - empty <= max_encoded_size(observation)


def test_unknown_nodes_neither_fill_the_memory_nor_displace_others(world: World) -> None:
    for i in range(MAX_NODES + 10):
        world.detector.record(NodeInfo(f"stranger-{i}", "10.9.0.1"), True, world.now_ms)
    world.check()
    assert len(world.detector._seen) == MAX_NODES
    assert world.detector.is_heard("web", world.now_ms)
    world.elapse(TIMEOUT_MS)
    world.state, _ = put(world.state, Report(0, ME, ()))
    while len(world.detector._seen) > 1:
        world.detector.due(world.state, world.now_ms)
    assert list(world.detector._seen) == ["web"]


def test_silence_is_detected_however_often_other_nodes_report(world: World) -> None:
    world.detector.record(NodeInfo("db", "10.1.0.2"), True, world.now_ms)
    assert world.report()
    for _ in range(TIMEOUT_MS // 50):
        world.check()
        world.elapse(50)
    assert world.report() == (Missed("db"),)


def test_the_next_silence_is_known_to_the_millisecond(world: World) -> None:
    assert world.detector.until_silence_ms(world.now_ms + 400) == TIMEOUT_MS - 400
    assert world.detector.until_silence_ms(world.now_ms + TIMEOUT_MS) is None
    assert FailureDetector(ME).until_silence_ms(world.now_ms) is None


def policy(world: World, timeout_ms: int) -> None:
    shared = replace(SHARED, health=replace(SHARED.health, checks_timeout_ms=timeout_ms))
    world.state, _ = put(
        world.state, Announce(world.now_ms, ME, "", gale.__version__, shared, enforces=False, leads=True)
    )


def test_a_shorter_timeout_waits_for_nodes_that_keep_the_previous_pace(world: World) -> None:
    policy(world, 1_000)
    for _ in range(3):  # A third of the old timeout is the whole new one.
        world.elapse(TIMEOUT_MS // 3)
        assert not world.report()
        world.check()
    world.elapse(1_050)  # The old timeout has passed by now.
    assert world.report() == (Missed("web"),)


def test_a_longer_timeout_applies_at_once(world: World) -> None:
    world.elapse(TIMEOUT_MS - 50)
    policy(world, 2 * TIMEOUT_MS)
    world.elapse(TIMEOUT_MS)
    assert not world.report()
    world.elapse(100)
    assert world.report() == (Missed("web"),)


def test_a_follower_introduces_a_node_only_while_the_log_lists_it() -> None:
    """The leader may be unable to reach it, as with a container of the follower's machine."""
    info = replace(WEB, agentless=True)
    for address, expected in ((WEB.address, (Passed(info, 3),)), ("10.1.0.2", ())):
        state = hostnames.cluster({"name": "www", "port": 80}, node=[{"name": WEB.id, "address": address}]).state
        detector = FailureDetector(ME)
        detector.record(info, True, 0, probed=True)
        assert detector.due(state, 0, leads=False) == expected


def test_a_self_call_is_needed_only_while_an_agent_is_overdue_and_a_quick_one_delays_nothing(world: World) -> None:
    while world.now_ms < TIMEOUT_MS:
        assert world.detector.needs_self_call == (world.now_ms >= TIMEOUT_MS / 2)
        world.detector.self_call_since_ms = world.now_ms
        world.elapse(500)
    assert world.report() == (Missed("web"),)
    world.elapse(50)
    assert not world.detector.needs_self_call


def test_silence_counts_only_after_a_backlog_and_the_time_to_reconnect(world: World) -> None:
    world.detector.self_call_since_ms = 0
    world.elapse(60_000)
    assert (world.report(), world.detector.is_overloaded) == ((), True)
    world.detector.self_call_since_ms = None
    world.elapse(RECOVERY_MAX_MS)
    assert world.report() == ()
    world.elapse(TIMEOUT_MS)
    assert (world.report(), world.detector.is_overloaded) == ((Missed("web"),), False)


def test_a_backlog_after_a_restart_protects_agents_that_were_not_heard_yet(world: World) -> None:
    world.detector = FailureDetector(ME)
    world.detector.self_call_since_ms = 0
    world.elapse(5 * TIMEOUT_MS)
    assert world.report() == ()


def test_a_backlog_does_not_revive_a_node_that_was_silent_before(world: World) -> None:
    world.elapse(TIMEOUT_MS)
    world.detector.self_call_since_ms = world.now_ms
    world.elapse(TIMEOUT_MS)
    assert world.report() == (Missed("web"),)


def test_a_backlog_hides_no_other_evidence() -> None:
    unhealthy, leaving, checked, probed = worlds = [World().routing() for _ in range(4)]
    unhealthy.check(serving=False)
    leaving.detector.goodbye("web")
    checked.detector.check_failed("web", "connection refused", 0, final=False)
    probed.detector.record(WEB, True, 0, probed=True)
    for world in worlds:
        world.detector.self_call_since_ms = 0
        world.elapse(TIMEOUT_MS)
    assert [type(world.report()[0]) for world in worlds] == [NotServing, Goodbye, Missed, Missed]
