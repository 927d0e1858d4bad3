"""Polls for a condition with a time limit, and reports what was missing when the limit is reached."""

import time
from collections.abc import Callable
from typing import TypeVar

from tests.support.timeouts import TIMEOUT_FACTOR, WAIT_S

T = TypeVar("T")
STARTS_WITHIN_S = 60.0
"""A program gets this long from its start to its first reply.

The limit is generous, because a busy machine is slow to compile for three load balancers. Only tests that measure the
start-up time set a tight limit.
"""


def until(missing: Callable[[], str | None], within_s: float, pause_s: float = 0.01) -> float:
    """Poll `missing` until it returns None, and return the seconds that it took.

    The wait fails with the last text that `missing` returned. `within_s` is the expected time on an idle machine, and
    the real limit is TIMEOUT_FACTOR times that, but at least WAIT_S.
    """
    began, limit_s = time.monotonic(), max(WAIT_S, TIMEOUT_FACTOR * within_s)
    while (what := missing()) is not None:
        assert time.monotonic() - began <= limit_s, f"after {limit_s:g} s: {what}"
        time.sleep(pause_s)
    return time.monotonic() - began


def until_equal(read: Callable[[], object], wanted: object, within_s: float, pause_s: float = 0.1) -> float:
    return until(lambda: None if (found := read()) == wanted else f"{wanted}: it is {found}", within_s, pause_s)


def until_shown(read: Callable[[], object], words: str, within_s: float, pause_s: float = 0.1) -> float:
    """Poll `read` until its result, as text, contains these words."""
    return until(lambda: None if words in (text := str(read())) else f"{words!r} in {text[-5_000:]}", within_s, pause_s)


def until_found(read: Callable[[], T], what: str, within_s: float, pause_s: float = 0.1) -> T:
    """Poll `read` until its result is true, and return that result."""
    found = None

    def missing() -> str | None:
        nonlocal found
        return None if (found := read()) else what

    until(missing, within_s, pause_s)
    return found
