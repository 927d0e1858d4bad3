"""Long work on the event loop, cut into slices of a few milliseconds so that other tasks can run in between."""

import asyncio
import time
from collections.abc import AsyncIterator, Iterable
from typing import TypeVar, cast

from gale.core.steps import Steps

SLICE_S = 0.004
TOGETHER = 16  # items between two looks at the clock

T = TypeVar("T")


class Slices:
    """`pause_s`: the least time for other tasks after each slice."""

    def __init__(self, pause_s: float = 0.0) -> None:
        self._pause_s = pause_s
        self._end_s = time.monotonic() + SLICE_S

    async def rest(self) -> None:
        """Let other tasks run if this slice has ended. Call it after each small portion of work."""
        if time.monotonic() >= self._end_s:
            await asyncio.sleep(self._pause_s)
            self._end_s = time.monotonic() + SLICE_S


async def in_slices(items: Iterable[T]) -> AsyncIterator[T]:
    """Yield each item. The collection must not change meanwhile; a cluster state never does."""
    slices = Slices()
    for place, item in enumerate(items, 1):
        yield item
        if place % TOGETHER == 0:
            await slices.rest()


async def run_steps(steps: Steps[T]) -> T:
    """Run a long computation of the core."""
    slices = Slices()
    while True:
        try:
            next(steps)
        except StopIteration as end:
            return cast(T, end.value)
        await slices.rest()
