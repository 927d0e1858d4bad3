"""Counts TLS connections that never make a call. Most of them failed in the handshake, which gRPC does not report."""

import asyncio

from gale.runtime.log import Refusals

SETTLED_S = 3.0  # This is longer than a handshake may take.
FORGOTTEN_S = 60.0  # Idle connections are closed sooner than this.
CALLERS_KEPT = 20_000


class HandshakeFailures:
    """HandshakeFailures subtracts the connections that make a call from the handshakes that start, and logs the rest.

    Create it inside the running event loop.
    """

    def __init__(self, refusals: Refusals) -> None:
        self._loop = asyncio.get_running_loop()
        self._refusals = refusals
        # These count connections without a call: those since the last report, and those from the period before.
        self._new = 0
        self._old = 0
        self._report_timer: asyncio.TimerHandle | None = None
        self._callers: dict[int, float] = {}

    def arrived(self) -> None:
        """Record that a handshake has started. Any thread may call this."""
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._arrived)

    def called(self, source: str, user_agent: str | bytes | None = None) -> None:
        """Record a call. Source ports are reused, so gale's clients give each connection its own user agent."""
        now_s, peer = self._loop.time(), hash((source, user_agent))
        if peer not in self._callers or now_s - self._callers[peer] > FORGOTTEN_S:
            if self._old:
                self._old -= 1
            elif self._new:
                self._new -= 1
            if len(self._callers) >= CALLERS_KEPT:
                self._callers = {name: at_s for name, at_s in self._callers.items() if now_s - at_s < FORGOTTEN_S}
        self._callers[peer] = now_s

    def _arrived(self) -> None:
        self._new += 1
        if self._report_timer is None:
            self._report_timer = self._loop.call_later(SETTLED_S, self._report)

    def _report(self) -> None:
        """Report the connections that have had a whole period to make a call, and start the next period."""
        if self._old:
            self._refusals.note(self._old, reason="no TLS 1.3 with a certificate from our CA, or no call was made")
        self._old = self._new
        self._new = 0
        self._report_timer = self._loop.call_later(SETTLED_S, self._report) if self._old else None
