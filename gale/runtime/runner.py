"""Runs long work on the event loop in slices of a few milliseconds, so that other tasks can run in between.

gale-lb has one event loop, which also renews the leases of floating addresses. A lease lasts 250 to 400 ms, so nothing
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
from collections.abc import AsyncIterator, Callable, Coroutine, Generator, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Generic, TypeVar, cast

from gale.errors import GaleError

SLICE_S = 0.004
"""A slice lasts this long, unless the caller has a budget of its own."""
PAUSE_S = 0.003
"""Background work leaves the event loop alone for this long after each slice."""
EXPECTED_ERRORS = GaleError, OSError
"""These errors have a text for operators, and may pass by themselves. Any other error is a fault in the code."""

T = TypeVar("T")
_disk_threads = ThreadPoolExecutor(4, "disk")

WaitingSteps = Generator[float | None, None, T]
"""These are `Steps` that may also yield a number of seconds, if the work cannot continue before they have passed."""

Run = WaitingSteps[object] | Coroutine[Any, Any, object] | None
"""This is what is left to do of one run of a Job: steps, a coroutine, or nothing."""

Interval = int | Callable[[int], int]
"""This is a pause in milliseconds, or a function that computes it from the duration of the last run."""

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


def on_disk(work: Callable[..., T], *arguments: object) -> asyncio.Future[T]:
    """Start work that may wait for a disk. It has threads of its own, so a stall cannot use up the event loop's."""
    return asyncio.get_running_loop().run_in_executor(_disk_threads, work, *arguments)


class Job:
    """A Job is a piece of background work that runs periodically or on request, one run at a time.

    `work` starts one run. It either does all of it, or returns the rest as steps or as a coroutine. Any number of
    requests that arrive before a run starts are served by that run, and a request that arrives during a run causes
    another one. The owner drives the job by calling `advance`. After `start`, the event loop also serves requests and
    continues unfinished steps, with a pause of `pause_s` (by default PAUSE_S) after each slice.

    With `every_ms`, `advance` also starts a run at its first call, and when that long has passed since the end of the
    last run. An interval of whole seconds is counted from the last whole second of the clock, when a resting loop wakes
    anyway (gale/runtime/pacing.py). A shorter one is kept only while the loop does not rest, or after `keep_pace`.

    An error ends the run and is kept in `error` until a run succeeds. If `retry_s` is given, the job tries again after
    that time. `ended` is called with `error` after each run.
    """

    def __init__(
        self,
        work: Callable[[], Run],
        *,
        every_ms: Interval | None = None,
        slice_s: float | None = None,
        pause_s: float | None = None,
        retry_s: float | None = None,
        ended: Callable[[str], None] = lambda error: None,
        clock: Seconds = time.monotonic,
    ) -> None:
        self._work = work
        self._every_ms = every_ms
        self._slice_s = slice_s
        self._pause_s = pause_s
        self._retry_s = retry_s
        self._ended = ended
        self._clock = clock
        self._steps: WaitingSteps[object] | None = None  # the run that is in progress, if it consists of steps
        self._task: asyncio.Task[object] | None = None  # the run that is in progress, if it is a coroutine
        self._began_s = 0.0
        self._due_s = math.inf  # when the next requested run starts
        self._periodic_s = math.inf if every_ms is None else -math.inf  # when the next periodic run starts
        self._keeps_pace_until_s = -math.inf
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
        return self._steps is not None or self._task is not None

    @property
    def idle_ms(self) -> float:
        """Return how long an owner that drives the job can wait before it calls `advance` again."""
        if self._steps is not None:
            return 0
        now_s = self._clock()
        due_s = min(self._due_s, self._periodic_s) if now_s < self._keeps_pace_until_s else self._due_s
        return 1_000 * (due_s - now_s)

    def keep_pace(self, for_ms: int) -> None:
        """For this long, do not let the owner rest beyond the start of the next periodic run."""
        self._keeps_pace_until_s = self._clock() + for_ms / 1_000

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
        task, self._task = self._task, None
        self._is_started = False
        self._due_s = math.inf
        self._set_timer()
        if steps is not None:
            steps.close()
        if task is not None:
            task.cancel()

    def advance(self) -> bool:
        """Run one slice now if a run is in progress or due, and return whether that run is still unfinished.

        An error of the work is recorded and also passed on to the caller, unless it happens in a coroutine.
        """
        if self._task is not None:
            return True
        try:
            if self._steps is None:
                if (now_s := self._clock()) < min(self._due_s, self._periodic_s):
                    return False
                self._begin_run(now_s)
            if self._steps is not None:
                progress = run_slice(self._steps, self._slice_s, self._clock)
                if not progress.finished:
                    self._pause(progress.wait_s)
                    return True
        except Exception as error:
            self._end_run(error)
            raise
        if self._task is None:
            self._end_run(None)
        return self.is_running

    def _begin_run(self, now_s: float) -> None:
        self._began_s, self._due_s = now_s, math.inf
        run = self._work()
        if run is not None and isinstance(run, Coroutine):
            self._task = asyncio.get_running_loop().create_task(run)
            self._task.add_done_callback(self._on_task_done)
        else:
            self._steps = run

    def _on_task_done(self, task: asyncio.Task[object]) -> None:
        error = asyncio.CancelledError() if task.cancelled() else task.exception()
        if task is self._task:  # Otherwise the job was stopped.
            error_before = self.error
            self._end_run(error)
            if isinstance(error, Exception) and not isinstance(error, EXPECTED_ERRORS) and self.error != error_before:
                raise error  # The event loop logs it with its traceback.

    def _end_run(self, error: BaseException | None) -> None:
        self._steps = self._task = None
        self.ended_s = self._clock()
        self.error = "" if error is None else describe_error(error)
        if self._every_ms is not None:
            ended_ms, took_ms = round(1_000 * self.ended_s), round(1_000 * (self.ended_s - self._began_s))
            every_ms = self._every_ms(took_ms) if callable(self._every_ms) else self._every_ms
            from_ms = ended_ms if every_ms % 1_000 else ended_ms - ended_ms % 1_000
            self._periodic_s = (from_ms + every_ms) / 1_000
        if error is not None and self._retry_s is not None:
            self.request(self._retry_s)
        self._pause(0.0)
        self._ended(self.error)

    def _pause(self, wait_s: float) -> None:
        pause_s = PAUSE_S if self._pause_s is None else self._pause_s
        self._resume_s = self._clock() + max(pause_s, wait_s)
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
        if not self._is_started:
            return
        next_s = self._resume_s if self.is_running else max(self._due_s, self._resume_s)
        self._loop = _running_loop()
        if self._loop is not None and self._task is None and next_s < math.inf:
            self._timer = self._loop.call_later(max(0.0, next_s - self._clock()), self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        with suppress(*EXPECTED_ERRORS):  # The owner finds it in `error`.
            self.advance()
        if self._timer is None:  # The timer may have fired a moment before the run was due.
            self._set_timer()


def describe_error(error: BaseException) -> str:
    """Return the text with which a failure of background work is shown to operators. It is never empty."""
    if isinstance(error, EXPECTED_ERRORS):
        return str(error) or type(error).__name__
    return f"unexpected error {error!r}"


def _running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None
