"""Replaces the key that signs beacons, flow messages and SYN cookies, after a load balancer has been removed.

At first, the cluster's secret serves as that key. The secret itself never changes, because it also places the flows in
their tables, where open ones would collide under another secret.

The leader commits four steps. Load balancers that are one step apart accept each other's signatures, so neither their
clocks nor the moments at which they apply a step have to agree.
"""

from dataclasses import dataclass, field, replace

SETTLED, NOTED, OFFERED, SWITCHED = range(4)
DURATIONS_MS = (0, 5_000, 10_000, 80_000)
"""Each stage lasts at least this long. In NOTED, the removed machine stops getting the log. In OFFERED, the new key
reaches every kernel. In SWITCHED, the cookies of the old key expire, which takes 69 seconds."""


@dataclass(frozen=True, slots=True)
class SigningKeys:
    """SigningKeys are the one or two keys that are valid. An empty key stands for the cluster's secret."""

    current: bytes = field(default=b"", repr=False)  # Load balancers sign with this key.
    other: bytes = field(default=b"", repr=False)  # They accept this one too. It is the same, except during a change.
    stage: int = SETTLED
    since_ms: int = 0
    revoked: int = 0  # This many certificates were revoked when the last change began.

    def is_step_due(self, revoked: int, now_ms: int) -> bool:
        if self.stage == SETTLED:
            return revoked != self.revoked
        return abs(now_ms - self.since_ms) >= DURATIONS_MS[self.stage]  # The clock may have been set back.

    def after_step(self, new_key: bytes, revoked: int, now_ms: int) -> "SigningKeys":
        """Return the keys in the next stage. Only the step to OFFERED uses `new_key`."""
        keys = replace(self, stage=(self.stage + 1) % len(DURATIONS_MS), since_ms=now_ms)
        if keys.stage == NOTED:
            return replace(keys, revoked=revoked)
        if keys.stage == OFFERED:
            return replace(keys, other=new_key)
        if keys.stage == SWITCHED:
            return replace(keys, current=self.other, other=self.current)
        return replace(keys, other=self.current)
