"""Finds out whether an overdue heartbeat may be waiting in this load balancer's own queues.

gRPC's queues are invisible to Python. After a restart with thousands of agents, heartbeats can wait there for longer
than `checks_timeout`, although no turn of the loop is slow. So gale-lb times a call to itself before it blames an
agent.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from gale.contracts import Clock
from gale.core.conditions import Condition
from gale.core.health.checks.failure_detector import FailureDetector
from gale.core.state.cluster_state import ClusterState
from gale.lb.loop.feature import Feature

PAUSE_MS = 100
OVERLOADED = Condition(
    "heartbeat backlog",
    "gale-lb cannot keep up with the nodes' heartbeats, so it takes no node out for being silent",
)


class HeartbeatBacklog(Feature):
    """HeartbeatBacklog times `self_calls` for the failure detector. It makes no call while all agents are on time."""

    name = "heartbeat backlog"

    def __init__(
        self, clock: Clock, detector: FailureDetector, self_calls: Sequence[Callable[[], Awaitable[None]]]
    ) -> None:
        super().__init__(clock)
        self._detector = detector
        self._self_calls = self_calls
        self.add_job(lambda: self._call() if self._detector.needs_self_call else None, PAUSE_MS, early=True)

    def step(self, state: ClusterState) -> None:
        if self._detector.is_overloaded:
            self._conditions.report(OVERLOADED)
        else:
            self._conditions.clear(OVERLOADED)

    async def _call(self) -> None:
        self._detector.self_call_since_ms = self._clock.monotonic_ms()
        try:
            await asyncio.gather(*(call() for call in self._self_calls))
        finally:
            self._detector.self_call_since_ms = None
