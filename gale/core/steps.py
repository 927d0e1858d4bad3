"""Defines `Steps`, the form in which gale writes work that takes too long for one turn of the event loop.

Such work is a generator that yields after each small portion and returns its result at the end. It never reads a clock
to decide when to yield. gale/runtime/runner.py does that, and lets other tasks run in between.
"""

from collections.abc import Generator
from typing import TypeVar, cast

T = TypeVar("T")

Steps = Generator[None, None, T]


def at_once(steps: Steps[T]) -> T:
    """Run work to its end without any pause, and return its result."""
    try:
        while True:
            next(steps)
    except StopIteration as end:
        return cast(T, end.value)
