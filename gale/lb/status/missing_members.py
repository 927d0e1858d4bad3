"""Reports the services that have no member for the clients of an IP version (gale/core/balancing/ip_versions.py)."""

from gale.contracts import Clock
from gale.core.balancing.ip_versions import why_clients_are_unserved
from gale.core.conditions import Condition
from gale.core.state.cluster_state import ClusterState
from gale.core.steps import Steps
from gale.core.text.listing import abridged
from gale.lb.loop.feature import Feature

HOLD_MS = 3_000  # A finding must last this long, because the members of a new service do not all rise at once.
SHOWN_MAX = 3  # The status describes this many services, and counts the rest.

NO_MEMBER = Condition("ip version")


class MissingMembers(Feature):
    """MissingMembers examines all services whenever the forwarding view has changed."""

    name = "ip versions"

    def __init__(self, clock: Clock) -> None:
        super().__init__(clock)
        self._job = self.add_job(self._examine, every_ms=None)
        self._examined: object = None
        self._since_ms: dict[str, int] = {}  # by the text of each finding

    def step(self, state: ClusterState) -> None:
        if state.view_key != self._examined:
            self._examined = state.view_key
            self._job.request()
        now_ms = self._clock.monotonic_ms()
        texts = [text for text, since_ms in self._since_ms.items() if now_ms - since_ms >= HOLD_MS]
        self._conditions.report(NO_MEMBER.because("; ".join(abridged(texts, SHOWN_MAX, "services"))))

    def _examine(self) -> Steps[None]:
        state, found = self._state, {}
        for service in state.shared.services:
            if text := why_clients_are_unserved(state, service):
                found[text] = self._since_ms.get(text, self._clock.monotonic_ms())
            yield
        self._since_ms = found
