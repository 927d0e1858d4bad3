"""Writes to PostgreSQL from a lab's client, and records the result of every attempt."""

import struct
import threading
import time
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from typing import NamedTuple

from gale_lab.cluster import Lab
from tests.support.connections import Endpoint, connect

PORT = 5432
INTERVAL_S = 0.1
CONNECT_TIMEOUT_S = 2.0
REPLY_TIMEOUT_S = 30.0
INSERT = "insert into writes default values returning host(inet_server_addr())"


class QueryError(OSError):
    """The server has answered with an error, as a replica does to a write."""


class Session:
    """A Session speaks PostgreSQL's simple query protocol. Starting psql for each write would load the machine."""

    def __init__(self, lab: Lab, to: Endpoint) -> None:
        self._lab, self._to = lab, to

    def __enter__(self) -> "Session":
        with ExitStack() as stack:
            self._socket = stack.enter_context(connect(self._lab, "client", self._to, timeout_s=CONNECT_TIMEOUT_S))
            self._socket.settimeout(REPLY_TIMEOUT_S)
            self._reader = stack.enter_context(self._socket.makefile("rb"))
            self._exchange(b"", struct.pack("!HH", 3, 0) + b"user\0postgres\0\0")
            self._opened = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._opened.close()

    def ask(self, query: str) -> str:
        """Return the only value of a query's result, or an empty string if it has no rows."""
        return self._exchange(b"Q", query.encode() + b"\0")

    def _exchange(self, kind: bytes, body: bytes) -> str:
        self._socket.sendall(kind + struct.pack("!I", 4 + len(body)) + body)
        value = ""
        while len(header := self._reader.read(5)) == 5:
            kind, length = struct.unpack("!cI", header)
            body = self._reader.read(length - 4)
            if kind == b"D":
                value = body[6:].decode()
            elif kind == b"E":
                raise QueryError(body.partition(b"\0M")[2].partition(b"\0")[0].decode())
            elif kind == b"Z":
                return value
        raise ConnectionError("the connection was closed")


def ask(lab: Lab, to: Endpoint, query: str) -> str:
    """Run a query on a new connection, and return its value or its error."""
    try:
        with Session(lab, to) as session:
            return session.ask(query)
    except OSError as error:
        return repr(error)


class Write(NamedTuple):
    """A Write is one attempt. Its `result` is the address of the server that has committed it, or an error."""

    began: float
    ended: float
    result: str

    def __repr__(self) -> str:
        began = time.strftime("%H:%M:%S", time.gmtime(self.began)) + f".{int(self.began % 1 * 1000):03}"
        return f"{began}, for {self.ended - self.began:.2f} s: {self.result}"


class Writers:
    """Writers records the attempts of three kinds of client, each of which writes ten times a second.

    `new` opens a connection for each write, and does not wait for earlier ones. `lasting` keeps its connection until
    a write fails. `direct` does the same at each server's own address, and so shows when there was a primary at all.
    """

    def __init__(self, lab: Lab, address: str, servers: Sequence[str]) -> None:
        self._lab, self._address, self._servers = lab, address, servers
        self._is_over = threading.Event()
        self.new: list[Write] = []
        self.lasting: list[Write] = []
        self.direct: list[Write] = []

    @contextmanager
    def running(self) -> Iterator[None]:
        with ThreadPoolExecutor(400) as pool:
            tasks = [
                pool.submit(self._keep_connecting, pool),
                pool.submit(self._keep_writing, self._address, self.lasting),
            ]
            tasks += [pool.submit(self._keep_writing, server, self.direct) for server in self._servers]
            try:
                yield
            finally:
                self._is_over.set()
                for task in tasks:
                    task.result()

    def longest_pause(self, writes: Iterable[Write], start: float, end: float) -> float:
        """Return the longest time without a committed write between two moments."""
        commits = sorted(write.ended for write in writes if write.result in self._servers and start < write.ended < end)
        return max(later - earlier for earlier, later in pairwise([start, *commits, end]))

    def _keep_connecting(self, pool: ThreadPoolExecutor) -> None:
        def write() -> None:
            began, result = time.time(), ask(self._lab, (self._address, PORT), INSERT)
            self.new.append(Write(began, time.time(), result))

        while not self._is_over.wait(INTERVAL_S):
            pool.submit(write)

    def _keep_writing(self, address: str, writes: list[Write]) -> None:
        while not self._is_over.wait(INTERVAL_S):
            began = time.time()
            try:
                with Session(self._lab, (address, PORT)) as session:
                    while not self._is_over.is_set():
                        began, result = time.time(), session.ask(INSERT)
                        writes.append(Write(began, time.time(), result))
                        time.sleep(INTERVAL_S)
            except OSError as error:
                writes.append(Write(began, time.time(), repr(error)))
