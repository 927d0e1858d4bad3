"""Repeats a request that has failed for a reason that passes by itself, such as an election or a start."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import TypeVar

from gale.errors import GaleError

T = TypeVar("T")
PATIENCE_S = 15.0  # This covers an election, a restart of gale-lb, and the time until it may hold addresses again.
FIRST_PAUSE_S, LONGEST_PAUSE_S = 0.1, 1.0


async def patiently(
    call: Callable[[], Awaitable[T]],
    within_s: float,
    may_repeat: Callable[[GaleError], bool] = lambda error: error.temporary,
) -> T:
    """Repeat a call until it succeeds. Raises its error if that is not temporary, or if `within_s` have passed."""
    end_s, pause_s = time.monotonic() + within_s, FIRST_PAUSE_S
    while True:
        try:
            return await call()
        except GaleError as error:
            if not may_repeat(error) or time.monotonic() + pause_s > end_s:
                raise
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, LONGEST_PAUSE_S)
