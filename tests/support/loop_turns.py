"""Measures how work uses the event loop: how many turns it takes, and how long the longest turn is.

Work that never yields takes one turn, however long it is.
"""

import asyncio
import time
from collections.abc import Coroutine
from typing import Any, TypeVar

import pytest

from gale.runtime import runner

T = TypeVar("T")


async def turns(work: Coroutine[Any, Any, T]) -> tuple[T, int]:
    """Return the result of some work, and how often other tasks had their turn in the meantime."""
    taken = 0

    async def others() -> None:
        nonlocal taken
        while True:
            await asyncio.sleep(0)
            taken += 1

    counting = asyncio.create_task(others())
    try:
        return await work, taken
    finally:
        counting.cancel()


def end_slices_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """End every slice after one step, as on a machine that is so slow that each step takes a whole slice."""
    monkeypatch.setattr(runner, "SLICE_S", -1.0)


async def run_job(job: runner.Job) -> None:
    """Request a run of a background job, and return when it has ended. Its errors are passed on."""
    while job.is_running:
        job.advance()
        await asyncio.sleep(0)
    job.request()
    while job.advance():  # noqa: ASYNC110
        await asyncio.sleep(0)


async def longest_turn_s(work: Coroutine[Any, Any, T]) -> tuple[T, float]:
    """Return the result of some work, and the most processor time that any turn of the event loop took meanwhile.

    Processor time does not pass while other processes have the processor, so a busy machine does not change the result.
    """
    longest_s, last_s = 0.0, time.thread_time()

    def measure() -> None:
        nonlocal longest_s, last_s
        now_s = time.thread_time()
        longest_s = max(longest_s, now_s - last_s)
        last_s = now_s

    async def measure_each_turn() -> None:
        while True:
            await asyncio.sleep(0)
            measure()

    measuring = asyncio.create_task(measure_each_turn())
    try:
        result = await work
    finally:
        measuring.cancel()
    measure()
    return result, longest_s
