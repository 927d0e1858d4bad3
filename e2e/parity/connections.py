"""Implements the clients. Each kind of connection opens before the event, waits through it, and tries to finish."""

import itertools
import os
import select
import socket
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import BinaryIO

from e2e.parity.backends import FILE_BYTES, Backend, Database, query, start_session
from e2e.parity.outcomes import FIRST, HANGS, NEW_SOURCE, REFUSED, UNANSWERED, Outcome
from e2e.parity.server import ENDED, ENDED_LATE, PAUSE_S, WORKS, block, happens, require
from tests.support.timeouts import WAIT_S

ANSWER_S = 3.0
WRONG_ADDRESS = "wrong client address"


@dataclass(frozen=True)
class Path:
    """A Path describes how a client reaches one service of one product."""

    source: str
    address: str
    port: int
    header: bool = False
    udp: bool = False
    hello: bytes = b""  # Each connection begins with this TLS ClientHello.

    def socket(self) -> socket.socket:
        sock = socket.socket(type=socket.SOCK_DGRAM if self.udp else socket.SOCK_STREAM)
        sock.bind((self.source, 0))
        return sock


def read_greeting(sock: socket.socket, reader: BinaryIO) -> tuple[str, str]:
    """Return the server's name and its number for the connection. A PROXY header must have named this very socket."""
    line = reader.readline().decode(errors="replace")
    require(line.endswith("\n") and line.count(",") == 2)
    name, number, client = line.strip().split(",")
    return name if client in (":", "{}:{}".format(*sock.getsockname())) else WRONG_ADDRESS, number


def probe_server(path: Path, within_s: float = ANSWER_S) -> str:
    """Open a new connection, and return the name of the server that answers, or how it failed."""
    with path.socket() as sock:
        sock.settimeout(within_s)
        try:
            sock.connect((path.address, path.port))
            sock.sendall(path.hello + b"GET /name\r\n")  # nginx answers this HTTP/0.9 request with its greeting.
            if path.udp:
                return sock.recv(100).decode().partition(",")[0]
            with sock.makefile("rb") as reader:
                return read_greeting(sock, reader)[0]
        except TimeoutError:
            return UNANSWERED
        except OSError:
            return REFUSED


class FinishSignal(threading.Event):
    """A FinishSignal tells connections to finish their work. Clients can wait for it and for a socket at once."""

    def __init__(self) -> None:
        super().__init__()
        self._descriptor = os.eventfd(0)

    def set(self) -> None:
        super().set()
        os.eventfd_write(self._descriptor, 1)

    def close(self) -> None:
        os.close(self._descriptor)

    def wait_quietly(self, sock: socket.socket, events: int) -> None:
        """Wait without reading or sending. Raise ConnectionError if one of these poll events comes first."""
        poll = select.poll()
        poll.register(sock, events)
        poll.register(self._descriptor, select.POLLIN)
        poll.poll()
        require(self.is_set())


class Connection:
    """A Connection is a client in its own thread. Subclasses define what it does before, during and after the event."""

    kind = ""
    peer_may_show: tuple[str, ...] = ()
    """These outcomes also count as expected where a scenario says that the peer ends its connections."""

    def __init__(self, path: Path, backend: Backend, database: Database, finishing: FinishSignal) -> None:
        self.path, self.backend, self.database, self.finishing = path, backend, database, finishing
        self.sock = path.socket()
        self.reader = self.sock.makefile("rb")
        self.number = ""
        self.is_open = False
        self.state = HANGS
        self._thread = threading.Thread(target=self._run, daemon=True)

    def start(self) -> None:
        self._thread.start()

    def close(self) -> None:
        with suppress(OSError):
            self.sock.shutdown(socket.SHUT_RDWR)
        self._thread.join(WAIT_S)
        self.reader.close()
        self.sock.close()

    def outcome(self) -> Outcome:
        """Return what both ends have observed so far. An end that has observed nothing hangs."""
        return Outcome(self.state, "" if self.backend.is_gone else self.at_server())

    def at_server(self) -> str:
        return self.backend.observed(self.number) or HANGS

    def _run(self) -> None:
        try:
            self.sock.connect((self.path.address, self.path.port))
            self.sock.sendall(self.path.hello)
            self.begin()
            self.is_open = True
            self.wait()
            self.finish()
            self.state = WORKS
            self.sock.shutdown(socket.SHUT_WR)
        except OSError:
            if self.state == HANGS:
                self.state = ENDED_LATE if self.finishing.is_set() else ENDED

    def begin(self) -> None:
        self.send_request()
        self.expect_greeting()
        require(self.reader.readline() == b"ready\n")

    def send_request(self) -> None:
        self.sock.sendall(f"{self.kind}\n".encode())

    def expect_greeting(self) -> None:
        name, self.number = read_greeting(self.sock, self.reader)
        require(name == FIRST)

    def wait(self) -> None:
        """Send nothing, so that only the load balancer or the server can make the client notice an end."""
        self.finishing.wait_quietly(self.sock, select.POLLIN)

    def finish(self) -> None:
        require(self.reader.readline() == b"done\n")


class Request(Connection):
    """The client has sent a request, and the server answers after the event."""

    kind = "request"


class HalfClosed(Connection):
    """The client has sent a request and a FIN, and the server answers after the event."""

    kind = "half-closed"
    peer_may_show = (WORKS, HANGS)  # HAProxy does not shut down a session that is half-closed.

    def send_request(self) -> None:
        super().send_request()
        self.sock.shutdown(socket.SHUT_WR)


class Idle(Connection):
    """Neither end sends anything until the client uses the connection again."""

    kind = "idle"

    def finish(self) -> None:
        self.sock.sendall(b"finish\n")
        super().finish()


class Greeted(Idle):
    """The server speaks first, and the client sends its first byte after the event."""

    kind = "greeted"

    def begin(self) -> None:
        self.expect_greeting()


class Upload(Idle):
    """The client sends all the time."""

    kind = "upload"

    def wait(self) -> None:
        for number in itertools.takewhile(lambda _: not self.finishing.is_set(), itertools.count()):
            self.sock.sendall(block(number))
            require(not happens(self.sock, select.POLLIN, PAUSE_S))


class Download(Connection):
    """The server sends all the time, and the client checks each byte."""

    kind = "download"

    def wait(self) -> None:
        pass

    def finish(self) -> None:
        numbers = itertools.count()
        while (line := self.reader.readline()) != b"done\n":
            require(line == block(next(numbers)))


class Stalled(Download):
    """The client of a download reads nothing until after the event, so its receive window is closed."""

    kind = "stalled"
    peer_may_show = (ENDED_LATE,)  # HAProxy's FIN waits behind the data.

    def wait(self) -> None:
        self.finishing.wait_quietly(self.sock, select.POLLHUP)


class FileDownload(Connection):
    """The client fetches a file from real nginx, slowly until the event is over."""

    kind = "download"
    received = 0

    def begin(self) -> None:
        self.number = f"{self.path.address}:{self.path.port}"
        self.sock.sendall(f"GET /file?{self.number}\r\n".encode())
        self._receive(4096)

    def wait(self) -> None:
        while not self.finishing.wait(PAUSE_S):
            self._receive(4096)
        assert not self.backend.observed(self.number), "nginx had sent the whole file before the event was over"

    def finish(self) -> None:
        while self.received < FILE_BYTES:
            self._receive(1 << 20)

    def _receive(self, most: int) -> None:
        require(data := self.sock.recv(most))
        self.received += len(data)


class Transaction(Connection):
    """The client holds a row lock in real PostgreSQL, and commits after the event."""

    kind = "transaction"
    _released = ""

    def begin(self) -> None:
        self.number = f"{self.path.address}:{self.path.port}"
        self.database.add_row(self.number)
        start_session(self.sock, self.reader)
        query(self.sock, self.reader, f"begin; update rows set committed = true where name = '{self.number}'")
        require(self.database.row(self.number) is None)

    def finish(self) -> None:
        query(self.sock, self.reader, "commit")

    def at_server(self) -> str:
        if not self._released and (committed := self.database.row(self.number)) is not None:
            self._released = WORKS if committed else ENDED_LATE if self.finishing.is_set() else ENDED
        return self._released or HANGS


class Flow(Connection):
    """A UDP client keeps sending from one port. Each answer names the server, and the source port that it saw."""

    kind = "UDP flow"
    _closed = False

    def outcome(self) -> Outcome:
        return Outcome(self.state)

    def close(self) -> None:
        self._closed = True
        super().close()

    def _run(self) -> None:
        self.sock.connect((self.path.address, self.path.port))
        self.sock.settimeout(PAUSE_S)
        first_answer, missed = "", 0
        while not self._closed:
            try:
                self.sock.send(b"?")
                answer = self.sock.recv(100).decode()
            except OSError:
                missed += 1
                self.state = UNANSWERED if missed > 5 else self.state
            else:
                first_answer, missed, name = first_answer or answer, 0, answer.partition(",")[0]
                self.state = NEW_SOURCE if name == FIRST and answer != first_answer else name
                self.is_open = True
            time.sleep(PAUSE_S)


def arrive(path: Path) -> str:
    """Open a new connection while the event happens, and return its server. It may wait, but must not fail."""
    if (answer := probe_server(path, WAIT_S / 2)) in (REFUSED, UNANSWERED, WRONG_ADDRESS):
        raise ConnectionError(answer)
    return answer


TCP_KINDS = (Download, Stalled, Upload, Idle, Request, Greeted, HalfClosed)
