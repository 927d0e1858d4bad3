"""Rate limits for gRPC calls, so that one address cannot keep the event loop from the others.

Calls that come too fast are delayed: HTTP/2 flow control then slows the sender. Too many open calls are refused,
because waiting calls take memory.
"""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Limits:
    """The limits of one port. A node's stream of checks is one open call."""

    calls_per_s: float  # from one address
    burst: int  # calls that one address may begin at once
    open_per_source: int  # open calls from one address
    open_total: int
    connections: int


NODE_LIMITS = Limits(calls_per_s=10, burst=50, open_per_source=16, open_total=20_000, connections=20_000)
API_LIMITS = Limits(calls_per_s=200, burst=400, open_per_source=64, open_total=256, connections=1_000)
# A node sends three checks within checks_timeout, which is a second at least, and one at each change of its service.
CHECKS_PER_S = 10.0
CHECKS_BURST = 20
SOURCES_KEPT = 20_000


class RateLimiter:
    """At most `burst` at once, and `per_s` on average."""

    __slots__ = ("_burst_s", "_interval_s", "_next_due_s")

    def __init__(self, per_s: float, burst: int) -> None:
        self._interval_s = 1.0 / per_s
        self._burst_s = (burst - 1) / per_s
        self._next_due_s = float("-inf")  # when the next one is due at an even pace

    def delay_s(self, now_s: float) -> float:
        """Admit one more, and return how long it has to wait."""
        due_s = max(self._next_due_s, now_s - self._burst_s)
        self._next_due_s = due_s + self._interval_s
        return max(0.0, due_s - now_s)

    def is_idle(self, now_s: float) -> bool:
        """Whether a whole burst is allowed again."""
        return self._next_due_s <= now_s - self._burst_s


class Source:
    """The open calls and the pace of one address."""

    __slots__ = ("open", "pace")

    def __init__(self, limits: Limits) -> None:
        self.open = 0
        self.pace = RateLimiter(limits.calls_per_s, limits.burst)


class Sources:
    """All addresses that call one port."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._sources: dict[str, Source] = {}
        self._open = 0

    def enter(self, address: str, now_s: float) -> float:
        """Begin a call, and return how long it has to wait. Raises ValueError if there are too many."""
        if self._open >= self._limits.open_total:
            raise ValueError(f"{self._open} calls are under way, more are not taken")
        source = self._sources.get(address)
        if source is None:
            self._forget_idle_sources(now_s)
            source = self._sources[address] = Source(self._limits)
        if source.open >= self._limits.open_per_source:
            raise ValueError(f"{source.open} calls of {address} are under way, more are not taken")
        source.open += 1
        self._open += 1
        return source.pace.delay_s(now_s)

    def leave(self, address: str) -> None:
        """End a call."""
        self._sources[address].open -= 1
        self._open -= 1

    def _forget_idle_sources(self, now_s: float) -> None:
        if len(self._sources) >= SOURCES_KEPT:
            self._sources = {a: s for a, s in self._sources.items() if s.open or not s.pace.is_idle(now_s)}
