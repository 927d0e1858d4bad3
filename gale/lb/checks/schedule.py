"""Runs checks again and again, at a pace that leaves the loop to leases and elections."""

import asyncio
import heapq
import random
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from itertools import count

from gale.core.checks.tally import CHECKS_IN_TIMEOUT, CheckTally, CheckTarget
from gale.core.shared_config import HealthPolicy
from gale.net.probe import Result

AT_ONCE, PAUSE_S = 25, 0.002  # so many checks begin in one turn of the loop, or one command
AT_ONCE_LEAST, SLOW_TURN_S = 4, 0.02  # fewer begin while turns are slow: each message of Raft needs several
WAY_PATIENCE_MS = 5_000  # its source may have just moved here, and one load balancer's verdict may decide
WAYS_PER_S = 200  # of clients' ways that are open


class CheckSchedule:
    """`ask(target, timeout_s)` runs one check. `counted` hears of each result."""

    def __init__(
        self,
        policy: Callable[[], HealthPolicy],
        ask: Callable[[CheckTarget, float], Awaitable[Result]],
        counted: Callable[[CheckTarget, CheckTally], None],
    ) -> None:
        self._policy, self._ask, self._counted = policy, ask, counted
        self.tallies: dict[CheckTarget, CheckTally] = {}
        self._due: list[tuple[float, int, CheckTarget, CheckTally]] = []  # a heap
        self._waiting = deque[tuple[CheckTarget, CheckTally]]()  # first checks of nodes without clients
        self._numbers = count()
        self._earlier = asyncio.Event()
        self._ways = 0  # targets that are ways of clients
        self._behind_until_s = 0.0

    @property
    def interval_s(self) -> float:
        return self._policy().checks_timeout_ms / 1_000 / CHECKS_IN_TIMEOUT

    @property
    def is_behind(self) -> bool:
        """Whether checks wait so long for their turn that healthy nodes would count as silent."""
        now_s = asyncio.get_running_loop().time()
        if self._due and now_s - self._due[0][0] > self.interval_s / 2:
            self._behind_until_s = now_s + self.interval_s
        return now_s < self._behind_until_s

    def add(self, targets: Mapping[CheckTarget, bool]) -> None:
        """Check these from now on. Known ones keep their tallies. True marks a target that has no clients yet: its
        first check waits until all others that are due have begun."""
        now_s = asyncio.get_running_loop().time()
        new = [target for target in targets if target not in self.tallies]
        self._ways += sum(bool(target.source) for target in new)
        for target in new:
            due_s = now_s + (random.random() * self._ways_s if target.source else 0)
            tally = self.tallies[target] = CheckTally.of(target.check, round(1_000 * due_s))
            if target.source:
                tally.first, tally.early, tally.grace_ms = 0, (), WAY_PATIENCE_MS
            if targets[target] and not target.source:
                self._waiting.append((target, tally))
                self._earlier.set()
            else:
                self._plan(due_s, target, tally)

    def remove(self, targets: Iterable[CheckTarget]) -> None:
        for target in targets:
            if self.tallies.pop(target, None):
                self._ways -= bool(target.source)

    @property
    def _ways_s(self) -> float:
        """The time for one round of clients' ways."""
        return self._ways / WAYS_PER_S

    def _plan(self, due_s: float, target: CheckTarget, tally: CheckTally) -> None:
        if not self._due or due_s < self._due[0][0]:
            self._earlier.set()
        heapq.heappush(self._due, (due_s, next(self._numbers), target, tally))

    def _next(self, now_s: float) -> tuple[CheckTarget, CheckTally] | None:
        if self._due and self._due[0][0] <= now_s:
            return heapq.heappop(self._due)[2:]
        if not self._waiting:
            return None
        target, tally = self._waiting.popleft()
        tally.passed_ms = round(1_000 * now_s)
        return target, tally

    async def run(self) -> None:
        now, at_once = asyncio.get_running_loop().time, AT_ONCE
        async with asyncio.TaskGroup() as group:
            while True:
                room, began_s = AT_ONCE if self.is_behind else at_once, now()
                while room > 0 and (found := self._next(now())):
                    target, tally = found
                    if self.tallies.get(target) is tally:
                        group.create_task(self._check(target, tally))
                        room -= AT_ONCE if target.check.command else 1
                await asyncio.sleep(PAUSE_S)
                slow = now() - began_s > SLOW_TURN_S
                at_once = max(AT_ONCE_LEAST, at_once // 2) if slow else min(AT_ONCE, at_once + 1)
                self._earlier.clear()
                if not self._waiting and (not self._due or self._due[0][0] > now()):
                    with suppress(TimeoutError):
                        async with asyncio.timeout_at(self._due[0][0] if self._due else None):
                            await self._earlier.wait()

    async def _check(self, target: CheckTarget, tally: CheckTally) -> None:
        now = asyncio.get_running_loop().time
        began_s, pause_s = now(), target.check.interval_ms / 1_000 or self.interval_s
        result = await self._ask(target, pause_s)
        if self.tallies.get(target) is tally:
            tally.count(result.problem, result.drain, self._policy(), round(1_000 * now()))
            if target.source and not tally.failing:
                pause_s = max(pause_s, self._ways_s)
                tally.grace_ms = WAY_PATIENCE_MS + round(1_000 * self._ways_s)
            pause_s = tally.next_pause_s(pause_s)
            if target.check.interval_ms:  # as in HAProxy and gale-node, slow answers do not shorten the pause
                began_s = now()
            self._plan(max(began_s + pause_s, now()), target, tally)
            self._counted(target, tally)
