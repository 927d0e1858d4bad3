"""Runs crowds of clients on a lab's client machine, and counts the places that a service has free."""

import socket
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from statistics import median

from gale_lab import netns
from gale_lab.cluster import Lab
from tests.support.connections import Endpoint, connect
from tests.support.listed_nodes import mismatch
from tests.support.waiting import until

PLACES = 20
FIRST_SYN_S = 0.8
"""A client that is connected within this time has not repeated its SYN."""
FREE_WITHIN_S = 5


class Gauge:
    """A Gauge counts the threads that are in its block, and remembers their largest number."""

    def __init__(self) -> None:
        self.now = self.peak = 0
        self._lock = threading.Lock()

    def __enter__(self) -> None:
        with self._lock:
            self.now += 1
            self.peak = max(self.peak, self.now)

    def __exit__(self, *_: object) -> None:
        with self._lock:
            self.now -= 1


@contextmanager
def crowd(lab: Lab, visits: Sequence[Callable[[threading.Event], object]]) -> Iterator[None]:
    """Repeat each visit in a thread of its own on the client. The visits' event is set at the end of the block."""
    is_over = threading.Event()

    def repeat(visit: Callable[[threading.Event], object]) -> None:
        while not is_over.is_set():
            visit(is_over)

    with ThreadPoolExecutor(len(visits)) as pool:  # A thread inherits the namespace of the one that starts it.
        threads = netns.inside(lab.topology.client.namespace, lambda: [pool.submit(repeat, each) for each in visits])
        try:
            yield
        finally:
            is_over.set()
    for thread in threads:
        thread.result()


def free_places(lab: Lab, to: Endpoint) -> int:
    """Open connections until one has to wait or fails, close them, and return their number."""
    count = 0
    with ExitStack() as stack, suppress(TimeoutError, ConnectionRefusedError):
        while count < 2 * PLACES:
            stack.enter_context(connect(lab, "client", to, timeout_s=FIRST_SYN_S))
            count += 1
            time.sleep(0.01)  # The other load balancers learn of the connection meanwhile.
    return count


def await_free(lab: Lab, to: Endpoint, places: int = PLACES, within_s: float = FREE_WITHIN_S) -> float:
    """Require that exactly this many places become free in time, and return the seconds that it took."""
    took_s = until(lambda: mismatch(free_places(lab, to), places), within_s, pause_s=1)
    assert took_s <= within_s, f"{places} places were free only after {took_s:.0f} s"
    return took_s


def dial(to: Endpoint, timeout_s: float, source: str = "") -> socket.socket:
    """Connect from a thread of a crowd. The timeout applies only to the handshake."""
    sock = socket.create_connection(to, timeout_s, (source, 0) if source else None)
    sock.settimeout(10)
    return sock


def spread(seconds: Iterable[float]) -> str:
    values = sorted(seconds)
    figures = median(values), values[len(values) * 99 // 100], values[-1]
    return "median {:.3f} s, 99th percentile {:.3f} s, longest {:.3f} s".format(*figures)
