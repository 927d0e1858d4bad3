"""Runs long work on the event loop in slices of a few milliseconds, so that other tasks can run in between.

gale-lb has one event loop, which also renews the leases of floating addresses. A lease lasts about 400 ms, so nothing
may keep the loop for long. Long work is therefore written as `Steps` (gale/core/steps.py): a generator that yields
after each small portion and knows nothing about time. This module decides when a slice is over. It can be used in
three ways:

- A coroutine that needs the result awaits `run_steps`, or loops over a large collection with `in_slices`.
- Work that recurs in the background is a `Job`, which also takes care of scheduling, retries, errors and cancellation.
- Code that has a tick of its own, such as Raft and the reconciler, calls `run_slice` once in each tick.
"""

import asyncio
import math
import time
from collections.abc import AsyncIterator, Callable, Generator, Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Generic, TypeVar, cast

from gale.errors import DataplaneError

SLICE_S = 0.004
"""A slice lasts this long, unless the caller has a budget of its own."""
PAUSE_S = 0.003
"""Background work leaves the event loop alone for this long after each slice."""

T = TypeVar("T")

WaitingSteps = Generator[float | None, None, T]
"""These are `Steps` that may also yield a number of seconds, if the work cannot continue before they have passed."""

Seconds = Callable[[], float]
"""A monotonic clock is a function that returns a time in seconds."""


@dataclass(frozen=True, slots=True)
class Progress(Generic[T]):
    """A Progress tells how far one slice has brought a piece of work."""

    finished: bool
    result: T | None = None
    """This is the value that the work returned, once it has finished."""
    wait_s: float = 0.0
    """Unfinished work has asked not to be continued for this long."""


def run_slice(steps: WaitingSteps[T], slice_s: float | None = None, clock: Seconds = time.monotonic) -> Progress[T]:
    """Take steps until the work finishes, asks to wait, or has used up `slice_s`, which is SLICE_S by default.

    At least one step is taken, so work makes progress even on a very slow machine. Errors of the work are passed on.
    """
    end_s = clock() + (SLICE_S if slice_s is None else slice_s)
    while True:
        try:
            wait_s = next(steps)
        except StopIteration as end:
            return Progress(finished=True, result=end.value)
        if wait_s or clock() >= end_s:
            return Progress(finished=False, wait_s=wait_s or 0.0)


async def run_steps(steps: WaitingSteps[T], pause_s: float = 0.0) -> T:
    """Run work to its end and return its result. Other tasks get at least `pause_s` after each slice."""
    while True:
        progress = run_slice(steps)
        if progress.finished:
            return cast(T, progress.result)
        await asyncio.sleep(max(pause_s, progress.wait_s))


async def in_slices(items: Iterable[T], pause_s: float = 0.0) -> AsyncIterator[T]:
    """Yield each item, and let other tasks run for at least `pause_s` whenever the loop has used up a slice.

    The collection must not change in the meantime. A cluster state never does.
    """
    end_s = time.monotonic() + SLICE_S
    for item in items:
        yield item
        if time.monotonic() >= end_s:
            await asyncio.sleep(pause_s)
            end_s = time.monotonic() + SLICE_S


class Job:
    """A Job is a piece of background work that runs whenever it is requested, one run at a time.

    `work` returns the steps of one run. Any number of requests that arrive before a run starts are served by that run,
    and a request that arrives during a run causes another one. After `start`, the event loop drives the job, with a
    pause of `pause_s` (by default PAUSE_S) after each slice. Otherwise its owner drives it by calling `advance`.

    A DataplaneError or OSError ends the run and is kept in `error` until a run succeeds. If `retry_s` is given, the
    job tries again after that time.
    """

    def __init__(
        self,
        work: Callable[[], WaitingSteps[object]],
        *,
        slice_s: float | None = None,
        pause_s: float | None = None,
        retry_s: float | None = None,
        clock: Seconds = time.monotonic,
    ) -> None:
        self._work = work
        self._slice_s = slice_s
        self._pause_s = pause_s
        self._retry_s = retry_s
        self._clock = clock
        self._steps: WaitingSteps[object] | None = None  # the run that is in progress
        self._due_s = math.inf  # when the next run starts
        self._resume_s = -math.inf  # when the pause after the last slice is over
        self._is_started = False
        self._loop: asyncio.AbstractEventLoop | None = None
        self._timer: asyncio.TimerHandle | None = None
        self.ended_s = -math.inf
        """The last run ended at this time, successfully or not."""
        self.error = ""
        """This is why the last run failed. It is empty after a successful run."""

    @property
    def is_running(self) -> bool:
        """Tell whether a run has started and not ended yet."""
        return self._steps is not None

    @property
    def idle_ms(self) -> float:
        """Return how long an owner that drives the job can wait before it calls `advance` again."""
        return 0 if self.is_running else 1_000 * (self._due_s - self._clock())

    def request(self, after_s: float = 0.0) -> None:
        """Ask for a run that starts after this delay. An earlier request for a sooner run takes precedence."""
        self._request_at(self._clock() + after_s)

    def repeat(self, interval_s: float) -> None:
        """Ask for a run that starts this long after the end of the last one. It does nothing during a run."""
        if not self.is_running:
            self._request_at(self.ended_s + interval_s)

    def start(self) -> None:
        """Let the running event loop drive the job. If there is no loop yet, call this again when there is one."""
        self._is_started = True
        if self._timer is None or self._loop is not _running_loop():
            self._set_timer()

    def stop(self) -> None:
        """Abandon the run in progress, forget all requests, and undo `start`."""
        steps, self._steps = self._steps, None
        self._is_started = False
        self._due_s = math.inf
        self._set_timer()
        if steps is not None:
            steps.close()

    def advance(self) -> bool:
        """Run one slice now if a run is in progress or due, and return whether that run is still unfinished.

        An error of the work is recorded and also passed on to the caller.
        """
        if not self.is_running and self._clock() < self._due_s:
            return False
        progress: Progress[object] = Progress(finished=True)  # An error ends the run too.
        try:
            if self._steps is None:
                self._due_s = math.inf
                self._steps = self._work()
            progress = run_slice(self._steps, self._slice_s, self._clock)
            if progress.finished:
                self.error = ""
        except (DataplaneError, OSError) as error:
            self.error = str(error)
            if self._retry_s is not None:
                self.request(self._retry_s)
            raise
        finally:
            self._end_slice(progress)
        return not progress.finished

    def _end_slice(self, progress: Progress[object]) -> None:
        now_s = self._clock()
        if progress.finished:
            self._steps = None
            self.ended_s = now_s
        pause_s = PAUSE_S if self._pause_s is None else self._pause_s
        self._resume_s = now_s + max(pause_s, progress.wait_s)
        self._set_timer()

    def _request_at(self, due_s: float) -> None:
        if due_s < self._due_s:
            self._due_s = due_s
            if not self.is_running:
                self._set_timer()

    def _set_timer(self) -> None:
        """Make the event loop call back when the next slice is due, if the job is started and has something to do."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        next_s = self._resume_s if self.is_running else max(self._due_s, self._resume_s)
        self._loop = _running_loop()
        if self._is_started and self._loop is not None and next_s < math.inf:
            self._timer = self._loop.call_later(max(0.0, next_s - self._clock()), self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        with suppress(DataplaneError, OSError):  # The owner finds it in `error`.
            self.advance()
        if self._timer is None:  # The timer may have fired a moment before the run was due.
            self._set_timer()


def _running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None
