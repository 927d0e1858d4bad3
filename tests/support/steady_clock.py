"""Provides a monotonic clock that stands still while this process is stalled.

Replicas, load balancers and nodes that share a test's event loop watch each other with real timeouts. With this clock,
a busy machine or a slow disk cannot end a lease or cause an election. Timeouts still expire while the loop is running.
"""

import asyncio
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

import pysyncobj.syncobj

import gale.raft  # noqa: F401  it repairs what importing the library does to `socket`

TICK_S = 0.01
LONGEST_STEP_NS = 25_000_000


class SteadyClock:
    """A SteadyClock follows the real monotonic clock, but advances by at most LONGEST_STEP_NS between two reads."""

    def __init__(self) -> None:
        self._real_ns = time.monotonic_ns
        self._lock = threading.RLock()
        self._now_ns = self._read_ns = self._real_ns()

    def monotonic_ns(self) -> int:
        with self._lock:
            before_ns, self._read_ns = self._read_ns, self._real_ns()
            self._now_ns += min(self._read_ns - before_ns, LONGEST_STEP_NS)
            return self._now_ns

    def monotonic(self) -> float:
        return self.monotonic_ns() / 1e9


@contextmanager
def steady_clock() -> Iterator[None]:
    """Replace the monotonic clock of the process and of the Raft library. An event loop must be running."""
    clock = SteadyClock()

    async def tick() -> None:
        while True:  # noqa: ASYNC110  an idle loop must read the clock too
            await asyncio.sleep(TICK_S)

    with (
        mock.patch.multiple(time, monotonic=clock.monotonic, monotonic_ns=clock.monotonic_ns),
        mock.patch.object(pysyncobj.syncobj, "monotonicTime", clock.monotonic),
    ):
        ticking = asyncio.create_task(tick())
        try:
            yield
        finally:
            ticking.cancel()
