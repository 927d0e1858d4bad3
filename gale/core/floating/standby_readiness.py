"""Decides when a standby is not ready because a failover to it would break connections.

Operators wait for /readyz before they reboot the next machine, but routers use it too. So missing flows never make a
load balancer unready that clients need, and they do so only for a limited time. They never keep it from taking over.
"""

from gale.core.conditions import Condition, Severity

AWAITS_FLOWS = Condition("flows missing", severity=Severity.STATE, blocks_readiness=True)
READY_WITHOUT_FLOWS = Condition(
    "ready without flows",
    severity=Severity.WARNING,
    event="this load balancer reports ready, but a failover to it would break connections",
    cleared_event="this load balancer no longer waits for flows",
)
WAIT_MS = 30_000
"""A standby is unready for at most this long, so that a firewall cannot hold up a rolling upgrade for ever."""
ROUTED_WAIT_MS = 10_000
"""With routed addresses the wait is shorter, because it also delays their announcement."""
TOLERATED_MS = 1_000
"""A standby that had the flows stays ready through a gap this long, as when it reconnects with new programs."""


class StandbyReadiness:
    """StandbyReadiness turns what a load balancer lacks of the holders' flows into a condition."""

    def __init__(self) -> None:
        self._had_flows = False
        self._was_ready = False
        self._lacks_since_ms: int | None = None

    def update(self, lacking: str, now_ms: int, *, quorum: bool, is_holder: bool, is_routed: bool) -> Condition:
        """Return the condition that holds now, if any. `lacking` says what is missing, and is empty if nothing is.

        Without a quorum it is unknown whether any holder is alive. With routed addresses, a load balancer has clients
        from the moment when it is first ready.
        """
        if not lacking or not quorum or is_holder:
            self._had_flows, self._was_ready, self._lacks_since_ms = quorum and not lacking, True, None
            return AWAITS_FLOWS
        if self._lacks_since_ms is None:
            self._lacks_since_ms = now_ms
        waited_ms = now_ms - self._lacks_since_ms
        if waited_ms >= (ROUTED_WAIT_MS if is_routed else WAIT_MS):
            return READY_WITHOUT_FLOWS.because(lacking)
        stays_ready = (is_routed and self._was_ready) or (self._had_flows and waited_ms < TOLERATED_MS)
        return AWAITS_FLOWS.because("" if stays_ready else lacking)
