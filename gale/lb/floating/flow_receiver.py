"""Hears the flows of one other load balancer, and enters them here."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterator
from contextlib import aclosing
from dataclasses import replace

from gale.conditions import ConditionTracker
from gale.contracts import Clock, FlowSource
from gale.core.backoff import backoff_s
from gale.core.conditions import Condition, Severity
from gale.core.floating.flow_sharing import SILENT_MS, SyncProgress
from gale.errors import DataplaneError, RemoteError, UnknownCallError
from gale.runner import in_slices
from gale.types import SHARED_PINNED_SIZE, SharedFlows

Assignments = frozenset[tuple[str, int]]
"""Floating addresses, each with the index of the entry that gave it to its holder."""
GIVE_UP_S = 3.0  # without a message, of which there are four a second
QUIET_TRIES = 4  # One that stops or restarts is no problem.
STRAYS = 128  # entered together: some milliseconds
NOT_RECEIVING = Condition(
    "not receiving flows",
    severity=Severity.NOTICE,
    event="flows cannot be received from a load balancer",
    cleared_event="flows are received from a load balancer again",
)


def portions(flows: SharedFlows) -> Iterator[SharedFlows]:
    """The same in parts that take a few milliseconds each."""
    yield replace(flows, strays=b"")
    size = STRAYS * SHARED_PINNED_SIZE
    for start in range(0, len(flows.strays), size):
        yield SharedFlows({}, b"", strays=flows.strays[start : start + size])


class FlowReceiver:
    """`api`: address of the other load balancer's API. `adopt` enters flows, and may raise DataplaneError.

    `held` returns the assignments of the addresses that the other one holds now. `told_all` is called with those that
    it has held for so many seconds, in which it has told every flow of theirs."""

    def __init__(
        self,
        address: str,
        api: str,
        source: FlowSource,
        adopt: Callable[[SharedFlows], None],
        held: Callable[[], Assignments],
        told_all: Callable[[Assignments, float], Awaitable[None]],
        clock: Clock,
    ) -> None:
        self.api = api
        self._address = address
        self._source = source
        self._adopt, self._held, self._told_all = adopt, held, told_all
        self._clock = clock
        self._heard_ms: int | None = clock.monotonic_ms()  # the last message, or the start; None after a failure
        self._complete = False
        self._conditions = ConditionTracker()
        self._task = asyncio.get_running_loop().create_task(self._run())

    def close(self) -> None:
        self._task.cancel()

    def hearing(self) -> SyncProgress:
        if self._complete:
            return SyncProgress.COMPLETE
        silent = self._heard_ms is None or self._clock.monotonic_ms() - self._heard_ms > SILENT_MS
        return SyncProgress.SILENT if silent else SyncProgress.IN_PROGRESS

    async def _run(self) -> None:
        """Follow, and connect again after growing pauses."""
        attempt = 0
        while True:
            begin_ms = self._clock.monotonic_ms()
            trouble = await self._follow()
            lasted = self._heard_ms is not None and self._heard_ms - begin_ms > SILENT_MS
            self._heard_ms = None
            attempt = 0 if lasted else attempt + 1
            if attempt >= QUIET_TRIES:
                self._conditions.report(NOT_RECEIVING.because(trouble, address=self._address))
            await asyncio.sleep(backoff_s(attempt, random.random()))

    async def _follow(self) -> str:
        """Take what the other one tells. Returns why that has ended."""
        begin_ms, held, complete = self._clock.monotonic_ms(), self._held(), False
        try:
            async with aclosing(self._source(self.api)) as messages:
                while True:
                    async with asyncio.timeout(GIVE_UP_S):
                        told = await anext(messages)
                    async for flows in in_slices(portions(told.flows)):
                        self._adopt(flows)
                    self._heard_ms = self._clock.monotonic_ms()
                    if told.complete and not complete:
                        await self._told_all(held & self._held(), (self._heard_ms - begin_ms) / 1_000)
                    elif complete and not told.complete:
                        begin_ms, held = self._heard_ms, self._held()
                    complete = told.complete
                    self._complete |= complete
                    self._conditions.clear(NOT_RECEIVING)
        except UnknownCallError:
            self._complete = True  # there is nothing to wait for
            return "it runs an older version, which does not send flows"
        except TimeoutError:
            return f"it was silent for {GIVE_UP_S:g} s"
        except StopAsyncIteration:
            return "it has ended the call"
        except (RemoteError, DataplaneError) as error:
            return str(error)
