"""Sends each probe again and again, at a pace that leaves enough of the event loop to leases and elections."""

import asyncio
import heapq
import random
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from itertools import count

from gale.core.health.checks.tally import CheckTally, CheckTarget, Tallies

BATCH_MAX = 25  # So many probes start in one turn of the loop. A command counts as a whole batch.
BATCH_MIN = 4  # The batch shrinks to this while turns are slow, because each Raft message needs several turns.
SLOW_TURN_S = 0.02
BATCH_PAUSE_S = 0.002

RunCheck = Callable[[CheckTarget, CheckTally, float], Awaitable[float | None]]
"""It sends one probe with the given timeout, and returns the pause before the next one, or None if there is none."""


class CheckSchedule:
    """A CheckSchedule probes each added target for as long as its tally is in `tallies`.

    `interval_s` returns the interval of the checks that have none of their own.
    """

    def __init__(self, tallies: Tallies, interval_s: Callable[[], float], run_check: RunCheck) -> None:
        self._tallies = tallies
        self._interval_s = interval_s
        self._run_check = run_check
        self._due: list[tuple[float, int, CheckTarget, CheckTally]] = []  # a heap, ordered by the time of each probe
        self._waiting = deque[tuple[CheckTarget, CheckTally]]()  # the first probes of nodes that have no clients yet
        self._sequence = count()  # It breaks ties in the heap.
        self._rescheduled = asyncio.Event()  # A probe is due sooner than `run` has planned to wake up.
        self._behind_until_s = 0.0

    @property
    def is_behind(self) -> bool:
        """Return whether probes wait so long for their turn that healthy nodes would count as silent."""
        now_s, interval_s = asyncio.get_running_loop().time(), self._interval_s()
        if self._due and now_s - self._due[0][0] > interval_s / 2:
            self._behind_until_s = now_s + interval_s
        return now_s < self._behind_until_s

    def add(self, targets: Mapping[CheckTarget, bool]) -> None:
        """Start to probe new targets. For those marked True, the first probe waits until no other probe is due."""
        now_s = asyncio.get_running_loop().time()
        for target, may_wait in targets.items():
            tally = self._tallies[target]
            if target.is_data_path:  # The probes of data paths are spread over one round.
                self._schedule(now_s + random.random() * self._tallies.data_path_round_s, target, tally)
            elif may_wait:
                self._waiting.append((target, tally))
                self._rescheduled.set()
            else:
                self._schedule(now_s, target, tally)

    def _schedule(self, due_s: float, target: CheckTarget, tally: CheckTally) -> None:
        if not self._due or due_s < self._due[0][0]:
            self._rescheduled.set()
        heapq.heappush(self._due, (due_s, next(self._sequence), target, tally))

    def _pop_next(self, now_s: float) -> tuple[CheckTarget, CheckTally] | None:
        if self._due and self._due[0][0] <= now_s:
            return heapq.heappop(self._due)[2:]
        return self._waiting.popleft() if self._waiting else None

    async def run(self) -> None:
        """Start the due probes in batches, until this task is cancelled."""
        now = asyncio.get_running_loop().time
        batch_size = BATCH_MAX
        async with asyncio.TaskGroup() as group:
            while True:
                capacity = BATCH_MAX if self.is_behind else batch_size
                started_s = now()
                while capacity > 0 and (entry := self._pop_next(now())):
                    target, tally = entry
                    if self._tallies.get(target) is tally:
                        group.create_task(self._check(target, tally))
                        capacity -= BATCH_MAX if target.check.command else 1
                await asyncio.sleep(BATCH_PAUSE_S)
                if now() - started_s > SLOW_TURN_S:
                    batch_size = max(BATCH_MIN, batch_size // 2)
                else:
                    batch_size = min(BATCH_MAX, batch_size + 1)
                self._rescheduled.clear()
                if not self._waiting and (not self._due or self._due[0][0] > now()):
                    with suppress(TimeoutError):
                        async with asyncio.timeout_at(self._due[0][0] if self._due else None):
                            await self._rescheduled.wait()

    async def _check(self, target: CheckTarget, tally: CheckTally) -> None:
        now = asyncio.get_running_loop().time
        started_s = now()
        pause_s = await self._run_check(target, tally, target.check.interval_ms / 1_000 or self._interval_s())
        if pause_s is not None:
            # As in HAProxy and gale-node, a slow response does not shorten an interval that was configured.
            pause_from_s = now() if target.check.interval_ms else started_s
            self._schedule(max(pause_from_s + pause_s, now()), target, tally)
