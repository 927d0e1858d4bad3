"""Recounts the open flows of services with `balance = "least_connections"`: each second, and after each change."""

from collections.abc import Iterable, Iterator

from gale.conditions import ConditionTracker
from gale.contracts import Clock
from gale.core.conditions import Condition
from gale.core.state import ClusterState
from gale.dataplane.manager import DataplaneManager
from gale.lb.feature import Feature

PAUSE_MS = 1_000
STEP_MS = 4  # of work at a time
NO_CAPACITY = Condition("least_connections")


class ConnectionRecount(Feature):
    name = "least_connections"

    def __init__(self, dataplane: DataplaneManager, clock: Clock) -> None:
        self._dataplane, self._clock = dataplane, clock
        self._loads = dataplane.inspection.loads
        self._tables: dict[int, bytes] = {}
        self._walk: Iterator[None] | None = None
        self._due_ms = 0
        self._conditions = ConditionTracker()

    def step(self, state: ClusterState) -> None:
        self._work()
        left_out = self._loads.left_out
        message = f"least_connections has no room for {left_out} members" if left_out else ""
        self._conditions.report(NO_CAPACITY.because(message, "they go by hash"))

    def conditions(self) -> Iterable[Condition]:
        return self._conditions

    def _work(self) -> None:
        plane, now_ms = self._dataplane.inspection, self._clock.monotonic_ms()
        if plane.loads is not self._loads:  # new programs
            self._loads, self._walk, self._due_ms = plane.loads, None, 0
        if self._walk is None:
            slots = plane.written.view.slots
            tables = {number: slots[name] for name, number in plane.directory.balanced.items() if name in slots}
            if tables == self._tables and (not tables or now_ms < self._due_ms):
                return
            self._tables, self._walk = tables, self._loads.recount(tables)
        for _ in self._walk:
            if self._clock.monotonic_ms() - now_ms >= STEP_MS:
                return
        self._walk, self._due_ms = None, now_ms + PAUSE_MS
