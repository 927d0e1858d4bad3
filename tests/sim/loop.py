"""Provides virtual time: one asyncio event loop for each simulated machine, and a world that runs them in turns."""

import asyncio
import heapq
import itertools
import traceback
from asyncio import events
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

TURN_S = 0.000_02  # The cost of a turn. It keeps two machines from waking each other forever at one instant.


class Died(SystemExit):
    """Died is raised where a machine's process ends abruptly."""


class VirtualLoop(asyncio.base_events.BaseEventLoop):
    """A VirtualLoop is the event loop of one machine. `ran_s` is its running time, without pauses and long blocks."""

    def __init__(self, world: "World", name: str) -> None:
        super().__init__()
        self.name = name
        self.dead = False
        self.ran_s = 0.0
        self.busy_until_s = 0.0
        self._works_until_s = 0.0  # like `busy_until_s`, but without pauses
        self.failures: list[str] = []
        self._world = world
        self._spent_s = 0.0
        self._turned_s = world.now_s
        self._timers: list[tuple[float, int, asyncio.TimerHandle]] = []
        self._order = itertools.count()

    def time(self) -> float:
        return self._world.now_s + self._spent_s

    def spend(self, seconds: float) -> None:
        """Block this machine for so long, as a slow system call does."""
        self._spent_s += seconds

    def pause(self, until_s: float) -> None:
        self.busy_until_s = max(self.busy_until_s, until_s)

    def resume(self) -> None:
        """End a pause early."""
        self.busy_until_s = self._works_until_s

    def due_s(self) -> float:
        """Return when the next turn is due, or infinity if nothing is scheduled."""
        if self._ready:  # type: ignore[attr-defined]
            return self.busy_until_s
        timers = self._timers
        while timers and timers[0][2].cancelled():
            heapq.heappop(timers)
        return max(timers[0][0], self.busy_until_s) if timers else float("inf")

    def turn(self) -> None:
        """Run what is due now, once."""
        now_s = self._world.now_s
        self.ran_s += min(now_s - self._turned_s, 0.05)
        ready, timers = self._ready, self._timers  # type: ignore[attr-defined]
        while timers and timers[0][0] <= now_s:
            ready.append(heapq.heappop(timers)[2])
        events._set_running_loop(self)
        try:
            for _ in range(len(ready)):
                handle = ready.popleft()
                if not handle.cancelled():
                    handle._run()
        finally:
            events._set_running_loop(None)
            self._works_until_s = now_s + self._spent_s + TURN_S
            self.busy_until_s = max(self.busy_until_s, self._works_until_s)
            self._spent_s = 0.0
            self._turned_s = now_s

    def ask(self, question: Callable[[], Any]) -> Any:
        """Call a function between turns, as if it ran on this machine."""
        asking = events._get_running_loop()
        events._set_running_loop(self)
        try:
            return question()
        finally:
            events._set_running_loop(asking)

    def kill(self) -> None:
        """Stop the loop for good. The disk and the network must have been disconnected from the process before."""
        self.dead = True
        for task in asyncio.all_tasks(self):
            task._log_destroy_pending = False  # type: ignore[attr-defined]
            with suppress(BaseException):
                task.get_coro().close()
        self._ready.clear()  # type: ignore[attr-defined]
        self._timers.clear()
        self.close()

    def call_at(  # type: ignore[override]  # The signature is the same, with simpler types.
        self, when: float, callback: Callable[..., object], *args: Any, context: Any = None
    ) -> asyncio.TimerHandle:
        timer = asyncio.TimerHandle(when, callback, args, self, context)
        heapq.heappush(self._timers, (when, next(self._order), timer))
        return timer

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if not self.dead:
            where = traceback.extract_tb(getattr(context.get("exception"), "__traceback__", None))[-3:]
            steps = " < ".join(f"{Path(step.filename).name}:{step.lineno}" for step in reversed(where))
            self.failures.append(f"{context.get('message')}: {context.get('exception')!r} at {steps}")

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        pass

    def __del__(self, _warn: object = None) -> None:
        pass


class World:
    """A World holds all loops and the true time.

    It always runs the loop whose next callback is due first, and sets the time to that moment, so equal seeds give
    equal runs. Time stands still within a turn, except that a sync delays its own machine. `after_turn` is called with
    the loop after each turn, and `died` if the machine's process ended in the middle of it.

    A paused loop runs again later and finds its timers overdue, as after SIGSTOP or on an overloaded host. A killed
    loop never runs again, and its coroutines are closed so that their cleanup code has no effect.
    """

    def __init__(self) -> None:
        self.now_s = 0.0
        self.loops: list[VirtualLoop] = []
        self.turns = 0
        self.after_turn: Callable[[VirtualLoop], None] = lambda loop: None
        self.died: Callable[[VirtualLoop], None] = lambda loop: None

    def make_loop(self, name: str) -> VirtualLoop:
        loop = VirtualLoop(self, name)
        self.loops.append(loop)
        return loop

    def kill(self, loop: VirtualLoop) -> None:
        self.loops.remove(loop)
        loop.kill()

    def run_until(self, until_s: float) -> None:
        while True:
            soonest_s, soonest = float("inf"), None
            for loop in self.loops:
                due_s = loop.due_s()
                if due_s < soonest_s:
                    soonest_s, soonest = due_s, loop
            if soonest is None or soonest_s > until_s:
                self.now_s = max(self.now_s, until_s)
                return
            self.now_s = max(self.now_s, soonest_s)
            self.turns += 1
            try:
                soonest.turn()
            except Died:
                self.died(soonest)
            self.after_turn(soonest)


def monotonic_s() -> float:
    """Return the time of the machine that is running now."""
    return asyncio.get_running_loop().time()


@contextmanager
def in_virtual_time() -> Iterator[None]:
    """Give the Raft library the virtual clock, and no sockets to poll."""
    with (
        mock.patch("pysyncobj.syncobj.monotonicTime", monotonic_s),
        mock.patch("pysyncobj.syncobj.PIPE_NOTIFIER_ENABLED", False),
        mock.patch("pysyncobj.syncobj.createPoller", return_value=SimpleNamespace(poll=lambda timeout_s: None)),
        mock.patch("gale.runtime.runner.SLICE_S", float("inf")),  # The real clock must not decide anything.
    ):
        yield
