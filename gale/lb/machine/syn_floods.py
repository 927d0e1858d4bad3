"""Reports when a SYN flood begins and ends. The packet path detects and absorbs it without gale-lb."""

from collections.abc import Callable, Collection
from dataclasses import replace

from gale.contracts import Clock
from gale.core.conditions import Condition, Severity
from gale.core.flows.syn_floods import SHARED_PORTS, FloodPeriod, next_floods
from gale.lb.loop.feature import Feature
from gale.types import LocalStatus

POLL_MS = 250
SYN_FLOOD = Condition("SYN flood", severity=Severity.WARNING, event="SYN flood", cleared_event="SYN flood has ended")


class SynFloodMonitor(Feature):
    """The SynFloodMonitor looks at the packet path's counters every second, and more often once they are high.

    A flood is a warning, and never makes the load balancer unready, because anybody can send one.
    """

    name = "SYN floods"

    def __init__(self, services_over_limit: Callable[[], Collection[str]], clock: Clock) -> None:
        super().__init__(clock)
        self._services_over_limit = services_over_limit
        self._floods: dict[str, FloodPeriod] = {}
        self._polls = self.add_job(self._poll, POLL_MS)

    def _poll(self) -> None:
        self._floods = next_floods(self._floods, self._services_over_limit(), self._clock.monotonic_ms())
        self._conditions.report_all(SYN_FLOOD, map(_condition, self._flooded()))
        self._polls.keep_pace(POLL_MS if self._floods else 0)

    def status(self, status: LocalStatus) -> LocalStatus:
        return replace(status, flooded=self._flooded())

    def _flooded(self) -> tuple[str, ...]:
        return tuple(sorted(service for service, flood in self._floods.items() if flood.is_flood))


def _condition(service: str) -> Condition:
    where = "a port with server_names" if service == SHARED_PORTS else f"service {service}"
    message = f"many clients of {where} do not complete their handshakes, so gale answers them with SYN cookies"
    return SYN_FLOOD.because(message, subject=service, service=service)
