"""Defines generous timeouts, so that tests do not fail just because the machine is slow or busy.

Only a failing test waits for the whole time. Speed is measured in bench/ and by `make faults` instead.
"""

import asyncio
import inspect
import selectors
import time
from collections.abc import Callable

TIMEOUT_FACTOR = 5
"""A test waits this many times as long as the awaited event takes on a fast, idle machine."""

WAIT_S = 60.0
"""A test waits this long for a reply, a connection, or the end of a program."""


async def eventually(holds: Callable[[], object], what: str = "the condition", pause_s: float = 0.01) -> None:
    """Let other tasks run until `holds` returns a true value. It may be a coroutine function."""
    end_s = time.monotonic() + WAIT_S
    while not (await held if inspect.isawaitable(held := holds()) else held):
        assert time.monotonic() < end_s, f"not within {WAIT_S:g} s: {what}"
        await asyncio.sleep(pause_s)


def readable(files, within_s: float = 0.0) -> list:
    """Wait until some sockets or pipes can be read, and return them. Unlike select(), this takes any descriptor."""
    with selectors.PollSelector() as selector:
        for file in files:
            selector.register(file, selectors.EVENT_READ)
        return [key.fileobj for key, _ in selector.select(within_s)]


def is_readable(file, within_s: float = 0.0) -> bool:
    return bool(readable([file], within_s))
