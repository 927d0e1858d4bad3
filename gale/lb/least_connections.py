"""Recounts the open flows of each member for services with `balance = "least_connections"`.

The packet path adds one to a member's count when a flow opens, but never subtracts, so a recount is the only way for a
count to go down. It runs once a second, and at once after the slots of such a service have changed.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Protocol

from gale.conditions import ConditionTracker
from gale.contracts import Clock
from gale.core.conditions import Condition
from gale.core.state import ClusterState
from gale.core.steps import Steps
from gale.lb.feature import Feature
from gale.runner import Job

INTERVAL_S = 1.0
NO_CAPACITY = Condition("least_connections")


class FlowCounter(Protocol):
    """A FlowCounter holds the connection counts of one set of programs (gale/dataplane/counters.py)."""

    @property
    def left_out(self) -> int:
        """Return the number of members that did not fit into the map at the last recount."""

    def recount(self, tables: Mapping[int, bytes]) -> Steps[None]:
        """Count the open flows of the members in these slot tables."""


class ConnectionRecount(Feature):
    """This feature runs one slice of the recount in each step of the controller.

    `counter` returns the counter of the programs that forward now. `tables` returns the slot tables of the services
    with least_connections, by their index in the map `active`.
    """

    name = "least_connections"

    def __init__(
        self, counter: Callable[[], FlowCounter], tables: Callable[[], Mapping[int, bytes]], clock: Clock
    ) -> None:
        self._current_counter = counter
        self._current_tables = tables
        self._counter = counter()
        self._tables: Mapping[int, bytes] = {}  # as of the last recount
        self._job = Job(lambda: self._counter.recount(self._tables), clock=lambda: clock.monotonic_ms() / 1_000)
        self._conditions = ConditionTracker()

    def step(self, state: ClusterState) -> None:
        counter = self._current_counter()
        if counter is not self._counter:  # New programs have taken over, and their map is empty.
            self._job.stop()
            self._counter = counter
            self._tables = {}
        if not self._job.is_running:
            tables = self._current_tables()
            if tables != self._tables:
                self._tables = tables
                self._job.request()
            elif tables:
                self._job.repeat(INTERVAL_S)
        self._job.advance()
        message = f"least_connections has no room for {counter.left_out} members" if counter.left_out else ""
        self._conditions.report(NO_CAPACITY.because(message, "their flows are distributed by hash"))

    def idle_ms(self, now_ms: int) -> float:
        return self._job.idle_ms

    def conditions(self) -> Iterable[Condition]:
        return self._conditions
