"""Runs requests through pyroute2, which gale uses for rare changes to interfaces, addresses and qdiscs.

Each request takes a thread and a millisecond or two, so frequent requests go through client.py instead.
"""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar

from pyroute2 import IPRoute
from pyroute2.netlink.exceptions import NetlinkError

Answer = TypeVar("Answer")


def ask(question: Callable[[Any], Answer]) -> Answer:
    """Call `question` with an IPRoute, and return its result or raise its exception.

    pyroute2 runs an event loop of its own, and a thread can only run one. The call therefore gets a new thread, which
    inherits the caller's network namespace.
    """

    def answer() -> Answer:
        with IPRoute(ext_ack=True) as ipr:
            return question(ipr)

    with ThreadPoolExecutor(max_workers=1) as thread:
        return thread.submit(answer).result()


def ignoring_error(code: int, request: Callable[[], object]) -> None:
    """Run the request, and ignore the error `code`, which says that there was nothing to do."""
    try:
        request()
    except NetlinkError as error:
        if error.code != code:
            raise
