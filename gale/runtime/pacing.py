"""Lets gale-lb's loops run often while something happens, and rest while nothing does.

After each round, a loop asks its parts how long they can wait, and sleeps for that long. An event ends the rest at
once. Two rules make a forgotten deadline or event harmless:

- After an event, the loop keeps its full pace for ACTIVE_MS, which covers most of the event's consequences.
- A rest never lasts beyond the next whole second of the monotonic clock, so no work is delayed by more than that.

Periodic work is due at whole seconds too (`Job` in gale/runtime/runner.py, and `Period`), so that it shares one
wake-up.
"""

import asyncio
from collections.abc import Callable
from typing import Protocol

ACTIVE_MS = 2_000
BRIEFLY_MS = 1
"""Pass this to `hurry` for just one more round. A caller that waits for a late heartbeat calls it in every round."""
REST_MAX_MS = 1_000
TIMER_ERROR_MS = 2  # The event loop's timers count whole milliseconds, and may fire this much too early.


class Hurry(Protocol):
    """A Hurry returns a loop to its full pace, like `Pacer.hurry`."""

    def __call__(self, for_ms: int = ACTIVE_MS) -> None: ...


def until_multiple_s(period_s: float, now_s: float) -> float:
    """Return the pause until the clock's next multiple of a period. Timers that use this share their wake-ups."""
    early_s = TIMER_ERROR_MS / 1_000
    return period_s - (now_s + early_s) % period_s + 2 * early_s


async def wait_at_most(event: asyncio.Event, seconds: float) -> None:
    """Wait for an event, and set it after this long. That costs a fraction of a timeout, which raises two errors."""
    timer = asyncio.get_running_loop().call_later(seconds, event.set)
    try:
        await event.wait()
    finally:
        timer.cancel()


class Pacer:
    """A Pacer chooses the pauses of one loop. At full pace they last `interval_s`. `now_ms` is a monotonic clock."""

    def __init__(self, interval_s: float, now_ms: Callable[[], int]) -> None:
        self._interval_s = interval_s
        self._now_ms = now_ms
        self._woken = asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None  # This ends the current pause.
        self._rest_end_ms = self._rest_limit_ms = 0.0  # The current rest ends then, and can be extended until then.
        self._active_for_ms = ACTIVE_MS  # The events since the last round have asked for this.
        self._active_until_ms = 0
        self.is_resting = False
        """The loop is in a pause that is longer than `interval_s`."""

    def wake(self) -> None:
        """End the current pause now, and return to the full pace."""
        self.hurry()
        self._woken.set()

    def hurry(self, for_ms: int = ACTIVE_MS) -> None:
        """Return to the full pace. Unlike `wake`, this causes no additional rounds, however often it is called."""
        self._active_for_ms = max(self._active_for_ms, for_ms)
        if self.is_resting:
            self.is_resting = False
            self._woken.set()

    def start_round(self) -> None:
        """Note that a round begins, which serves all previous calls of `wake`."""
        self.is_resting = False
        self._woken.clear()

    def plan_pause_s(self, idle_ms: Callable[[int], float]) -> float:
        """Return the pause after this round. `idle_ms` takes the time, and returns how long all parts can wait."""
        now_ms = self._now_ms()
        self._active_until_ms = max(self._active_until_ms, now_ms + self._active_for_ms)
        self._active_for_ms = 0
        if now_ms < self._active_until_ms:
            return self._interval_s
        self._rest_limit_ms = now_ms + REST_MAX_MS - now_ms % REST_MAX_MS + TIMER_ERROR_MS
        self._rest_end_ms = min(now_ms + idle_ms(now_ms), self._rest_limit_ms)
        pause_s = (self._rest_end_ms - now_ms) / 1_000
        self.is_resting = pause_s > self._interval_s
        return max(pause_s, self._interval_s)

    def extend_rest(self, idle_ms: Callable[[int], float], if_within_ms: float) -> None:
        """Ask again how long all parts can wait, if the current rest would end within this time."""
        now_ms = self._now_ms()
        if self.is_resting and self._timer and self._rest_end_ms < min(now_ms + if_within_ms, self._rest_limit_ms):
            self._rest_end_ms = min(now_ms + idle_ms(now_ms), self._rest_limit_ms)
            self._timer.cancel()
            self._timer = asyncio.get_running_loop().call_later((self._rest_end_ms - now_ms) / 1_000, self._woken.set)

    async def pause(self, pause_s: float) -> None:
        """Sleep for this long, or until `wake` is called."""
        self._timer = asyncio.get_running_loop().call_later(pause_s, self._woken.set)
        try:
            await self._woken.wait()
        finally:
            self._timer.cancel()
            self._timer = None


class Period:
    """A Period tells when periodic work is due, which is whenever the clock passes a multiple of `period_ms`.

    The work is due at once, unless `last_ms` says when it was last done.
    """

    def __init__(self, period_ms: int, last_ms: int | None = None) -> None:
        self._period_ms = period_ms
        self._number = None if last_ms is None else last_ms // period_ms

    def is_due(self, now_ms: int) -> bool:
        """Return True once in each period."""
        previous, self._number = self._number, now_ms // self._period_ms
        return self._number != previous
