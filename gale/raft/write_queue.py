"""Carries out a replica's writes in another thread, so that the event loop never waits for the disk.

The replica changes its memory at once, and the disk follows in the same order. A crash therefore leaves what it would
have left a little earlier without the queue. Whatever depends on a write has to wait until `done` has reached the
value that `submitted` had after it.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import NamedTuple

from gale.errors import HostError

RETRY_S = 0.2
Work = Callable[[], None]


class _Write(NamedTuple):
    work: Work
    is_optional: bool
    replaces: str


class WriteQueue:
    """A WriteQueue passes one batch of writes at a time to `in_thread`, which also gets a callback for its end."""

    def __init__(self, in_thread: Callable[[Work, Work], Future[None]]) -> None:
        self.in_background = False  # Until this is set, `submit` does the work itself and raises its errors.
        self.before_batch: Work = lambda: None  # This may add writes to the end of the batch.
        self.after_batch: Work = lambda: None
        self.submitted = self.done = 0  # These count the writes that are not optional.
        self.error: BaseException | None = None  # A write has failed. It is retried, and all later ones wait for it.
        self.is_busy = False
        self._in_thread = in_thread
        self._queued = deque[_Write]()
        self._running: Future[None] | None = None
        self._began_s = 0.0
        self._previous_s = 0.0  # the duration of the previous batch, if the current one had to wait for it

    def submit(self, work: Work, *, optional: bool = False, replaces: str = "") -> None:
        """Queue a write. Nothing depends on an `optional` one, which is dropped if it fails.

        If consecutive writes name the same file in `replaces`, only the last one is needed.
        """
        if not self.in_background:
            self.raise_if_failing()
            work()
            return
        if replaces and self._queued and self._queued[-1].replaces == replaces:
            optional &= self._queued.pop().is_optional
        self._queued.append(_Write(work, optional, replaces))
        self.submitted += not optional
        if not self.is_busy:
            self.is_busy = True
            asyncio.get_running_loop().call_soon(self._begin_batch)

    @property
    def waiting_s(self) -> float:
        """Return for how long the disk has been working on the current batch."""
        return asyncio.get_running_loop().time() - self._began_s if self._running and not self._running.done() else 0.0

    @property
    def delay_s(self) -> float:
        """Return `waiting_s`, plus the time for which the current batch may have waited behind the previous one.

        The second part is no greater than the first, so a single slow write or a paused event loop adds little.
        """
        return self.waiting_s + min(self.waiting_s, self._previous_s)

    def raise_if_failing(self) -> None:
        if self.error:
            raise self.error.with_traceback(None)

    async def drain(self) -> None:
        """Return when the thread is idle, because all is written or a write has failed."""
        while self._running or (self.is_busy and not self.error):  # noqa: ASYNC110  this is rare
            await asyncio.sleep(0.001)

    def _begin_batch(self) -> None:
        if self.in_background:
            self.before_batch()
            batch, self._queued = self._queued, deque()
            self._began_s = asyncio.get_running_loop().time()
            self._running = self._in_thread(partial(_write, batch), partial(self._end_batch, batch, self.submitted))

    def _end_batch(self, unwritten: deque[_Write], submitted: int) -> None:
        assert self._running
        self.error, self._running = self._running.exception(), None
        self._queued = unwritten + self._queued
        self.done = self.done if self.error else submitted
        self.is_busy = bool(self._queued)
        self._previous_s = asyncio.get_running_loop().time() - self._began_s if self.is_busy else 0.0
        if self.is_busy:
            asyncio.get_running_loop().call_later(RETRY_S if self.error else 0, self._begin_batch)
        self.after_batch()


def _write(batch: deque[_Write]) -> None:
    while batch:
        try:
            batch[0].work()
        except HostError:
            if not batch[0].is_optional:
                raise
        batch.popleft()
