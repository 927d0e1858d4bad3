"""Keeps work going in a thread while a test does something else."""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager


@contextmanager
def repeating(work: Callable[[], object]) -> Iterator[list[object]]:
    """Call `work` in a thread until the block ends or it fails, and yield the growing list of its results."""
    done, results = threading.Event(), list[object]()

    def repeat() -> None:
        while not done.is_set():
            results.append(work())

    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(repeat)
        try:
            yield results
        finally:
            done.set()
    running.result()
