"""Recounts the open flows of each member for services with `balance = "least_connections"`.

The packet path adds one to a member's count when a flow opens, but never subtracts, so a recount is the only way for a
count to go down. It runs once a second, and at once after the slots of such a service have changed.
"""

from collections.abc import Callable, Mapping

from gale.contracts import Clock
from gale.core.conditions import Condition
from gale.core.state.cluster_state import ClusterState
from gale.core.steps import Steps
from gale.dataplane.counters import ConnectionCounts
from gale.lb.loop.feature import Feature

INTERVAL_MS = 1_000
NO_CAPACITY = Condition("least_connections")


class ConnectionRecount(Feature):
    """This feature runs one slice of the recount in each step of the controller.

    `counter` returns the counter of the programs that forward now. `tables` returns the slot tables of the services
    with least_connections, by their index in the map `active`.
    """

    name = "least_connections"

    def __init__(
        self, counter: Callable[[], ConnectionCounts], tables: Callable[[], Mapping[int, bytes]], clock: Clock
    ) -> None:
        super().__init__(clock)
        self._current_counter = counter
        self._current_tables = tables
        self._counter = counter()
        self._tables: Mapping[int, bytes] = {}  # as of the last recount
        self._job = self.add_job(self._recount, INTERVAL_MS)

    def step(self, state: ClusterState) -> None:
        counter = self._current_counter()
        if counter is not self._counter:  # New programs have taken over, and their map is empty.
            self._job.stop()
            self._counter = counter
            self._tables = {}
        if not self._job.is_running and self._current_tables() != self._tables:
            self._job.request()

    def _recount(self) -> Steps[None]:
        """Count the flows. After the last such service has gone, one more recount removes its counts."""
        counter, before, self._tables = self._counter, self._tables, self._current_tables()
        if before or self._tables:
            yield from counter.recount(self._tables)
        message = f"least_connections has no room for {counter.left_out} members" if counter.left_out else ""
        self._conditions.report(NO_CAPACITY.because(message, "their flows are distributed by hash"))
