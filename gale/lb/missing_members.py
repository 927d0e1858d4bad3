"""Reports the services that have no member for the clients of an IP version (gale/core/services/ip_versions.py)."""

from collections.abc import Iterable

from gale.conditions import ConditionTracker
from gale.contracts import Clock
from gale.core.conditions import Condition
from gale.core.services.ip_versions import why_clients_are_unserved
from gale.core.state import ClusterState
from gale.core.steps import Steps
from gale.lb.feature import Feature
from gale.runner import Job

HOLD_MS = 3_000  # A finding must last this long, because the members of a new service do not all rise at once.
SHOWN_MAX = 3  # The status describes this many services, and counts the rest.

NO_MEMBER = Condition("ip version")


class MissingMembers(Feature):
    """MissingMembers examines all services whenever the forwarding view has changed."""

    name = "ip versions"

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._state = ClusterState()
        self._job = Job(self._examine, clock=lambda: clock.monotonic_ms() / 1_000)
        self._since_ms: dict[str, int] = {}  # by the text of each finding
        self._conditions = ConditionTracker()

    def step(self, state: ClusterState) -> None:
        if state.generation != self._state.generation:
            self._job.request()
        self._state = state
        self._job.advance()
        now_ms = self._clock.monotonic_ms()
        texts = [text for text, since_ms in self._since_ms.items() if now_ms - since_ms >= HOLD_MS]
        more = [f"and {len(texts) - SHOWN_MAX} more services"] if len(texts) > SHOWN_MAX else []
        self._conditions.report(NO_MEMBER.because("; ".join([*texts[:SHOWN_MAX], *more])))

    def idle_ms(self, now_ms: int) -> float:
        return self._job.idle_ms

    def _examine(self) -> Steps[None]:
        state, found = self._state, {}
        for service in state.shared.services:
            if text := why_clients_are_unserved(state, service):
                found[text] = self._since_ms.get(text, self._clock.monotonic_ms())
            yield
        self._since_ms = found

    def conditions(self) -> Iterable[Condition]:
        return self._conditions
