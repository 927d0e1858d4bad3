"""Runs clients in threads, on new connections and on open ones, and records each of their requests."""

import itertools
import socket
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from typing import Protocol, Self

from e2e.comparison.requests import INTERVAL_S, Request
from gale_lab import netns
from tests.support.connections import Endpoint

REQUEST_TIMEOUT_S = 3
HUNG_AFTER_S = 35  # TCP retransmits after about 7, 13 and 27 seconds.
Ask = Callable[[], str | None]
"""This sends one request, and returns the name of the server if the answer has it. It raises OSError if that fails."""


class Session(Protocol):
    """A Session speaks some protocol on one open connection."""

    ask: Ask

    def close(self) -> None: ...


class HttpSession:
    """An HttpSession talks to one of the lab's own servers, which answer with their name and the request's path."""

    _numbers = itertools.count()

    def __init__(self, to: Endpoint, first_within_s: float = REQUEST_TIMEOUT_S) -> None:
        self._socket = socket.create_connection(to, first_within_s)
        self._port = self._socket.getsockname()[1]

    def ask(self) -> str:
        number, answer = next(self._numbers), b""
        padding = "x" * 4000 * (number % 5 == 0)  # With it, the segments fill a tunnel.
        try:
            self._socket.sendall(f"GET /{number} HTTP/1.1\r\nPadding: {padding}\r\n\r\n".encode())
            while not (body := answer.partition(b"\r\n\r\n")[2]).endswith(b"\n"):
                if not (received := self._socket.recv(1000)):
                    raise ConnectionError("the server has closed the connection")
                answer += received
        except OSError as error:
            raise ConnectionError(f"{error} (port {self._port})") from error
        server, echo = body.decode().split()
        if echo != str(number):
            raise ConnectionError(f"the answer to request {number} was {body!r}")
        self._socket.settimeout(HUNG_AFTER_S)
        return server

    def close(self) -> None:
        self._socket.close()


def ask_once(open_session: Callable[[], Session]) -> str | None:
    with closing(open_session()) as session:
        return session.ask()


class Clients:
    """Clients are those of one kind in one namespace. They add their records to `requests` until `stop`.

    At the end of a `with` block, they stop only after their last requests have ended.
    """

    def __init__(self, product: str, kind: str, namespace: str, requests: list[Request] | None = None) -> None:
        self.product, self.kind, self.namespace = product, kind, namespace
        self.requests = [] if requests is None else requests
        self.connections: list[Connection] = []
        self.makes_new_requests = True
        self.is_stopped = False
        self._is_over = threading.Event()
        self._threads, self._thread_ended = 0, threading.Condition()
        self._served_s: dict[str, float] = {}  # For each busy client, this is when its latest answered request began.

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._is_over.set()
        with self._thread_ended:
            self._thread_ended.wait_for(lambda: not self._threads)
        self.stop()

    def stop(self) -> None:
        """Close all connections at once. The requests that this interrupts are not recorded."""
        self.is_stopped = True
        self._is_over.set()
        for connection in self.connections:
            connection.close()

    def keep_requesting(self, ask: Ask, interval_s: float = INTERVAL_S) -> None:
        """Start new requests at a steady pace, without waiting for earlier ones."""

        def start_requests() -> None:
            while not self._is_over.wait(interval_s):
                if self.makes_new_requests:
                    self._start_thread(lambda: self.record(self.attempt(ask)))

        self._served_s[""] = 0.0
        netns.inside(self.namespace, partial(self._start_thread, start_requests))

    def keep_requesting_in_turn(self, ask: Ask) -> None:
        """Make at least one new request, and each further one after the previous has ended. This needs one thread."""

        def request() -> None:
            self.record(self.attempt(ask))
            while not self._is_over.wait(INTERVAL_S):
                self.record(self.attempt(ask))

        netns.inside(self.namespace, partial(self._start_thread, request))

    def keep_busy(self, connection: "Connection", pause_s: float = INTERVAL_S, retry_s: float = INTERVAL_S) -> None:
        """Use a connection all the time. Wait for `pause_s` after each answer, and for `retry_s` after a failure."""

        def use() -> None:
            while not self._is_over.wait(pause_s if connection.use() else retry_s):
                pass

        self._served_s[connection.name] = 0.0
        netns.inside(self.namespace, partial(self._start_thread, use))

    def unserved_since(self, since_s: float) -> list[str]:
        """Return the busy connections that have had no answer since this time. "" stands for the new requests."""
        return [name for name, served_s in self._served_s.items() if served_s < since_s]

    def attempt(self, ask: Ask, connection: str = "") -> Request:
        start_s, server, error = time.time(), "", ""
        try:
            server = ask() or ""
        except (OSError, ValueError) as failure:  # A session that `stop` has closed raises ValueError.
            error = str(failure) or repr(failure)
        return Request(self.product, self.kind, connection, round(start_s, 3), round(time.time(), 3), error, server)

    def record(self, request: Request) -> None:
        if not self.is_stopped:
            self.requests.append(request)
            if not request.error and request.connection in self._served_s:
                self._served_s[request.connection] = max(request.start_s, self._served_s[request.connection])

    def _start_thread(self, work: Callable[[], None]) -> None:
        """Start a thread, which inherits the namespace of the caller."""

        def run() -> None:
            try:
                work()
            finally:
                with self._thread_ended:
                    self._threads -= 1
                    self._thread_ended.notify()

        with self._thread_ended:
            self._threads += 1
        threading.Thread(target=run, daemon=True).start()


class Connection:
    """A Connection is opened by its first request, which counts as a new one, and again after it was closed or broken.

    It must be used in the namespace of its clients.
    """

    def __init__(self, clients: Clients, name: str, open_session: Callable[[], Session]) -> None:
        self.clients, self.name, self.server = clients, name, ""
        self.session: Session | None = None
        self._open_session, self._used_s = open_session, 0.0
        self._lock = threading.RLock()
        clients.connections.append(self)

    def use(self) -> bool:
        """Send a request and record it. Return whether it was answered."""
        with self._lock:
            request = self.clients.attempt(self._ask, self.name if self.session else "")
            if request.error and request.connection:
                error = f"{request.error}, after {request.start_s - self._used_s:.0f} s of silence"
                request = request._replace(error=error, server=self.server)
            self.server, self._used_s = request.server, request.end_s
            self._record(request)
            if request.error or self.clients.is_stopped:
                self.close()
            return not request.error

    def renew(self) -> None:
        """Use the connection for the last time, and open another one."""
        with self._lock:
            self.use()
            self.close()
            self.use()

    def close(self) -> None:
        session, self.session, self.server = self.session, None, ""
        if session:
            session.close()

    def _ask(self) -> str | None:
        session = self.session = self.session or self._open_session()
        server = session.ask()
        if self.server not in ("", server):
            raise ConnectionError(f"{server} has answered instead of {self.server}")
        return server

    def _record(self, request: Request) -> None:
        self.clients.record(request)


def side_by_side(work: Callable[[Connection], object], connections: Sequence[Connection]) -> None:
    """Call `work` for all these connections at the same time, and wait for the end. They must share a namespace."""

    def run() -> None:
        with ThreadPoolExecutor(len(connections)) as pool:
            list(pool.map(work, connections))

    if connections:
        netns.inside(connections[0].clients.namespace, run)
