"""How much longer a test waits than the thing that it waits for takes on a fast machine that does nothing else.

Only a test that fails waits so long. How fast something happens is measured in bench/ and by `make faults`.
"""

import asyncio
import inspect
import time
from collections.abc import Callable

TIMEOUT_FACTOR = 5

WAIT_S = 60.0
"""How long a test waits for an answer, a connection or the end of a program."""


async def eventually(holds: Callable[[], object], what: str = "the condition") -> None:
    """Let other tasks work until it holds. `holds` may be a coroutine function."""
    end_s = time.monotonic() + WAIT_S
    while not (await held if inspect.isawaitable(held := holds()) else held):
        assert time.monotonic() < end_s, f"not within {WAIT_S:g} s: {what}"
        await asyncio.sleep(0.01)
