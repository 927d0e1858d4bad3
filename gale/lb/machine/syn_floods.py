"""Reports when a SYN flood begins and ends. The packet path detects and absorbs it without gale-lb."""

import math
from collections.abc import Callable, Collection, Iterable
from dataclasses import replace

from gale.conditions import ConditionTracker
from gale.contracts import Clock
from gale.core.conditions import Condition, Severity
from gale.core.state import ClusterState
from gale.core.syn_floods import SHARED_PORTS, Sighting, next_sightings
from gale.lb.feature import Feature
from gale.types import LocalStatus

POLL_MS = 250
SYN_FLOOD = Condition("SYN flood", severity=Severity.WARNING, event="SYN flood", cleared_event="SYN flood has ended")


class SynFloodMonitor(Feature):
    """The SynFloodMonitor looks at the packet path's counters every second, and more often once they are high.

    A flood is a warning, and never makes the load balancer unready, because anybody can send one.
    """

    name = "SYN floods"

    def __init__(self, services_over_limit: Callable[[], Collection[str]], clock: Clock) -> None:
        self._services_over_limit = services_over_limit
        self._clock = clock
        self._polled_ms = clock.monotonic_ms()
        self._sightings: dict[str, Sighting] = {}
        self._conditions = ConditionTracker()

    def step(self, state: ClusterState) -> None:
        now_ms = self._clock.monotonic_ms()
        if now_ms - self._polled_ms >= POLL_MS:
            self._polled_ms = now_ms
            self._sightings = next_sightings(self._sightings, self._services_over_limit(), now_ms)
            self._conditions.report_all(SYN_FLOOD, map(_condition, self._flooded()))

    def idle_ms(self, now_ms: int) -> float:
        return self._polled_ms + POLL_MS - now_ms if self._sightings else math.inf

    def conditions(self) -> Iterable[Condition]:
        return self._conditions

    def status(self, status: LocalStatus) -> LocalStatus:
        return replace(status, flooded=self._flooded())

    def _flooded(self) -> tuple[str, ...]:
        return tuple(sorted(service for service, sighting in self._sightings.items() if sighting.is_flood))


def _condition(service: str) -> Condition:
    where = "a port with server_names" if service == SHARED_PORTS else f"service {service}"
    message = f"many clients of {where} do not complete their handshakes, so gale answers them with SYN cookies"
    return SYN_FLOOD.because(message, subject=service, service=service)
