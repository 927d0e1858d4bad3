"""Decides how long a load balancer may be silent before the others replace it.

A dead machine forwards nothing, so it has to be replaced quickly. A gale-lb that merely gets no CPU time does no harm
for a while, because its kernel keeps forwarding. That kernel also keeps acknowledging TCP segments, which shows the
difference (gale/raft/liveness.py). So there are two waiting times.

A silence that ends by itself was a false alarm, or nearly one. More are likely to follow, so the waiting time grows
beyond it for some minutes. No waiting time affects safety, which rests on Raft's terms and on the leases alone.
"""

from typing import NamedTuple


class Silence(NamedTuple):
    """A Silence says for how long nothing has come from a load balancer. A waiting time has the same form."""

    daemon_ms: int = 0  # No message has come from its gale-lb.
    machine_ms: int = 0  # Not even its kernel has acknowledged anything, although it was asked to.

    def exceeds(self, wait: "Silence", plus_ms: int = 0) -> bool:
        return self.daemon_ms >= wait.daemon_ms + plus_ms or self.machine_ms >= wait.machine_ms + plus_ms


USUAL_WAIT = Silence(daemon_ms=1_000, machine_ms=300)
"""Linux repeats a client's request after 0.42 seconds, and a dead machine has to be replaced by then."""
LONGEST_WAIT = Silence(daemon_ms=2_000, machine_ms=750)
"""A kernel opens flows for two seconds after its lease has ended. Clients repeat a request again after 0.85 seconds."""
FALSE_ALARM_MAX = Silence(daemon_ms=5_000, machine_ms=1_000)
"""A longer silence was a real outage, which says nothing about the next one."""
MARGIN = 1.5  # After a false alarm, the wait is this many times as long as that silence.
REMEMBERED_MS = 300_000
RECENT_MS = 30_000
"""A leader keeps its role for this long after a false alarm. Loading BPF programs can cause one at every start."""


class Patience:
    """Patience has the waiting times, which follow the longest false alarms of the last minutes."""

    def __init__(self) -> None:
        self.wait = USUAL_WAIT
        self._raised: list[tuple[Silence, int]] = []  # Each waiting time is needed until the time beside it.

    def record_false_alarm(self, ended: Silence, now_ms: int) -> None:
        """Take note of a silence after which the same gale-lb was heard again."""
        if ended.exceeds(FALSE_ALARM_MAX):
            return
        needed = Silence(*(min(int(MARGIN * ms), most_ms) for ms, most_ms in zip(ended, LONGEST_WAIT, strict=True)))
        if needed.exceeds(USUAL_WAIT, plus_ms=1):
            self._raised = [(wait, until_ms) for wait, until_ms in self._raised if wait.exceeds(needed, plus_ms=1)]
            self._raised.append((needed, now_ms + REMEMBERED_MS))
            self.update(now_ms)

    def had_recent_false_alarm(self, now_ms: int) -> bool:
        return any(now_ms < until_ms - REMEMBERED_MS + RECENT_MS for _, until_ms in self._raised)

    def update(self, now_ms: int) -> None:
        """Forget old false alarms."""
        if self._raised:
            self._raised = [(wait, until_ms) for wait, until_ms in self._raised if now_ms < until_ms]
            self.wait = Silence(*map(max, zip(USUAL_WAIT, *(wait for wait, _ in self._raised), strict=True)))
