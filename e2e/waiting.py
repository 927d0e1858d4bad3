"""Waits that are bounded and say what they wait for."""

import time
from collections.abc import Callable

from tests.timeouts import TIMEOUT_FACTOR, WAIT_S

STARTS_WITHIN_S = 60.0
"""A program that was started, until it answers. That is bounded where it is measured, and nowhere else: a busy machine
takes its time to compile for three of them."""


def until(missing: Callable[[], str | None], within_s: float, pause_s: float = 0.01) -> float:
    """Wait until nothing is missing; returns the seconds it took, and fails with what still is."""
    began, most_s = time.monotonic(), max(WAIT_S, TIMEOUT_FACTOR * within_s)
    while (what := missing()) is not None:
        assert time.monotonic() - began <= most_s, f"after {most_s:g} s: {what}"
        time.sleep(pause_s)
    return time.monotonic() - began
