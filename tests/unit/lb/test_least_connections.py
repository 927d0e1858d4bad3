"""Tests when the open flows of services with least_connections are counted again, with a fake counter."""

from collections.abc import Mapping

from gale.core.conditions import problems_by_code
from gale.core.state.cluster_state import ClusterState
from gale.core.steps import Steps
from gale.errors import DataplaneError
from gale.lb.balancing.least_connections import ConnectionRecount
from tests.support.fakes import ManualClock

WEB, MOVED = {0: b"\1\0\2\0"}, {0: b"\2\0\2\0"}


class FakeCounter:
    """A FakeCounter records its recounts. Each has `steps` steps, and each step takes one millisecond."""

    def __init__(self, clock: ManualClock, steps: int = 0) -> None:
        self._clock = clock
        self._steps = steps
        self.left_out = 0
        self.error: DataplaneError | None = None
        self.started: list[Mapping[int, bytes]] = []
        self.finished = 0

    def recount(self, tables: Mapping[int, bytes]) -> Steps[None]:
        self.started.append(tables)
        if self.error:
            raise self.error
        for _ in range(self._steps):
            self._clock.now_ms += 1
            yield
        self.finished += 1


class Rig:
    def __init__(self, tables: Mapping[int, bytes] = WEB, steps: int = 0) -> None:
        self.clock = ManualClock()
        self.counter = FakeCounter(self.clock, steps)
        self.tables = tables
        self.feature = ConnectionRecount(lambda: self.counter, lambda: self.tables, self.clock)

    def step(self, after_ms: int = 50) -> None:
        self.clock.now_ms += after_ms
        self.feature.advance(ClusterState())


def test_flows_are_counted_once_a_second_and_at_once_after_a_change() -> None:
    rig = Rig()
    rig.step(after_ms=1_000)
    rig.step(after_ms=990)
    assert rig.counter.started == [WEB]
    rig.step(after_ms=20)
    assert rig.counter.started == [WEB, WEB]
    rig.tables = MOVED
    rig.step(after_ms=1)
    assert rig.counter.started == [WEB, WEB, MOVED]


def test_the_counts_are_removed_once_when_the_last_such_service_goes() -> None:
    rig = Rig()
    rig.step()
    rig.tables = {}
    for _ in range(3):
        rig.step(after_ms=2_000)
    assert rig.counter.started == [WEB, {}]


def test_a_long_recount_takes_a_few_milliseconds_of_each_step_and_is_not_interrupted() -> None:
    rig = Rig(steps=100)
    while not rig.counter.finished:
        before_ms = rig.clock.now_ms
        rig.step(after_ms=0)
        assert rig.clock.now_ms - before_ms <= 5
        rig.tables = MOVED
    assert rig.counter.started == [WEB]
    rig.step()
    assert rig.counter.started == [WEB, MOVED]


def test_new_programs_are_counted_at_once_and_the_old_ones_no_longer() -> None:
    rig = Rig(steps=100)
    rig.step()
    old, rig.counter = rig.counter, FakeCounter(rig.clock)
    rig.step()
    assert (old.finished, rig.counter.finished) == (0, 1)


def test_a_failed_recount_is_repeated_a_second_later() -> None:
    rig = Rig()
    rig.counter.error = DataplaneError("the map is gone")
    rig.step()
    rig.counter.error = None
    rig.step()
    assert not rig.counter.finished
    assert problems_by_code(rig.feature.failures) == {"least_connections": "the map is gone"}
    rig.step(after_ms=1_000)
    assert (rig.counter.finished, problems_by_code(rig.feature.failures)) == (1, {})


def test_members_without_capacity_in_the_map_are_reported_while_there_are_any() -> None:
    rig = Rig({})
    rig.counter.left_out = 3
    rig.step()
    (condition,) = rig.feature.conditions()
    assert "no room for 3 members" in condition.text
    rig.counter.left_out = 0
    rig.step(after_ms=1_000)
    assert not list(rig.feature.conditions())
