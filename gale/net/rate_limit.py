"""Limits the rate of gRPC calls, so that one address cannot monopolise the event loop.

Calls that come too fast are delayed, and HTTP/2 flow control then slows the sender down. Calls beyond the limit of open
calls are refused, because waiting calls take memory.
"""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Limits:
    """Limits are the limits of one port. A node's stream of heartbeats counts as one open call."""

    calls_per_s: float  # from one address
    burst: int  # calls that one address may start at once
    open_per_source: int  # open calls from one address
    open_total: int
    connections: int


NODE_LIMITS = Limits(calls_per_s=10, burst=50, open_per_source=16, open_total=40_000, connections=20_000)
API_LIMITS = Limits(calls_per_s=200, burst=400, open_per_source=64, open_total=256, connections=1_000)
# A node sends three heartbeats per checks_timeout, which is at least a second, and one whenever the health of its
# service changes.
CHECKS_PER_S = 10.0
CHECKS_BURST = 20
REPORT_PARTS_PER_S = 500  # A node can report 250,000 sockets a second.
SOURCES_KEPT = 20_000


class RateLimiter:
    """A RateLimiter admits at most `burst` events at once, and `per_s` events a second on average."""

    __slots__ = ("_burst_s", "_interval_s", "_next_due_s")

    def __init__(self, per_s: float, burst: int) -> None:
        self._interval_s = 1.0 / per_s
        self._burst_s = (burst - 1) / per_s
        self._next_due_s = float("-inf")  # This is when the next event would be due at an even rate.

    def delay_s(self, now_s: float) -> float:
        """Admit one more event, and return how many seconds it has to wait."""
        due_s = max(self._next_due_s, now_s - self._burst_s)
        self._next_due_s = due_s + self._interval_s
        return max(0.0, due_s - now_s)

    def is_idle(self, now_s: float) -> bool:
        """Return whether a whole burst is allowed again."""
        return self._next_due_s <= now_s - self._burst_s


class Source:
    """A Source holds the number of open calls and the rate limiter of one address."""

    __slots__ = ("open", "pace")

    def __init__(self, limits: Limits) -> None:
        self.open = 0
        self.pace = RateLimiter(limits.calls_per_s, limits.burst)


class Sources:
    """Sources tracks all addresses that call one port."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._sources: dict[str, Source] = {}
        self._open = 0

    def enter(self, address: str, now_s: float) -> float:
        """Start a call, and return how many seconds it has to wait. Raises ValueError if too many are open."""
        if self._open >= self._limits.open_total:
            raise ValueError(f"{self._open} calls are open, which is the limit")
        source = self._sources.get(address)
        if source is None:
            self._forget_idle_sources(now_s)
            source = self._sources[address] = Source(self._limits)
        if source.open >= self._limits.open_per_source:
            raise ValueError(f"{source.open} calls from {address} are open, which is the limit")
        source.open += 1
        self._open += 1
        return source.pace.delay_s(now_s)

    def leave(self, address: str) -> None:
        """Record that a call from this address has ended."""
        self._sources[address].open -= 1
        self._open -= 1

    def _forget_idle_sources(self, now_s: float) -> None:
        if len(self._sources) >= SOURCES_KEPT:
            self._sources = {
                address: source
                for address, source in self._sources.items()
                if source.open or not source.pace.is_idle(now_s)
            }
