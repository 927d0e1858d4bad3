"""Runs requests through pyroute2, which gale uses for tunnels, and to survey a node's machine.

Each request takes a thread and a millisecond or two, so frequent requests go through client.py instead.
"""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar

Answer = TypeVar("Answer")


def ask(question: Callable[[Any], Answer]) -> Answer:
    """Call `question` with an IPRoute, and return its result or raise its exception.

    pyroute2 runs an event loop of its own, and a thread can only run one. The call therefore gets a new thread, which
    inherits the caller's network namespace.
    """
    from pyroute2 import IPRoute  # A load balancer without a tunnel never gets here, and saves the memory.

    def answer() -> Answer:
        with IPRoute(ext_ack=True) as ipr:
            return question(ipr)

    with ThreadPoolExecutor(max_workers=1) as thread:
        return thread.submit(answer).result()
