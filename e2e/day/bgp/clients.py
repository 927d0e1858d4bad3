"""Runs busy, idle and new connections to each service over each IP version, and records each of their requests."""

import itertools
import socket
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from e2e.day.bgp.records import PORTS
from e2e.day.bgp.site import ADDRESSES
from e2e.day.clients import error_of, in_background
from e2e.day.programs import REQUEST_TIMEOUT_S
from e2e.day.records import GALE, Records, Request
from e2e.day.rules import REQUEST_INTERVAL_S
from gale_lab import netns

BUSY, IDLE, ASLEEP = "busy", "idle", "asleep"
CONNECTIONS = {BUSY: 8, IDLE: 12, ASLEEP: 12}
"""Each kind of client has this many. Idle ones are silent during one event, and sleeping ones until the event `wake`.

None sends TCP keepalives.
"""
HUNG_AFTER_S = 30  # TCP retransmits after about 7, 13 and 27 seconds.
PADDING = "x" * 4000  # Every fifth request has this header, so that its segments fill a tunnel.
_numbers = itertools.count()


class Connection:
    """A Connection is opened by its first request, and again after it was closed or broken."""

    def __init__(self, mode: str, version: int, habit: str, number: int, records: Records) -> None:
        self.mode, self.habit, self.number = mode, habit, number
        self.server, self.served_s = "", 0.0
        self._kind, self._to, self._records = f"{mode} IPv{version}", (ADDRESSES[version], PORTS[mode]), records
        self._socket: socket.socket | None = None
        self._lock = threading.RLock()

    def use(self) -> None:
        """Send a request and record it. The first one counts as a new request."""
        with self._lock:
            name = f"{self.habit} {self.number} to {self.server}" if self._socket else ""
            start_s, port = time.time(), self._socket and self._socket.getsockname()[1]
            if error := error_of(self._ask):
                error += f" (port {port}, silent for {start_s - self.served_s:.0f} s)" if name else ""
                self.close()
            else:
                self.served_s = start_s
            self._records.requests.append(
                Request(GALE, self._kind, name, round(start_s, 3), round(time.time(), 3), error)
            )

    def renew(self) -> None:
        """Use the connection for the last time, and open another one."""
        with self._lock:
            self.use()
            self.close()
            self.use()

    def close(self) -> None:
        if self._socket:
            self._socket.close()
        self._socket, self.server = None, ""

    def _ask(self) -> None:
        if self._socket:
            self._socket.settimeout(HUNG_AFTER_S)
        else:
            self._socket = socket.create_connection(self._to, REQUEST_TIMEOUT_S)
        number, answer = next(_numbers), b""
        self._socket.sendall(f"GET /{number} HTTP/1.1\r\nPadding: {PADDING * (number % 5 == 0)}\r\n\r\n".encode())
        while not (body := answer.partition(b"\r\n\r\n")[2]).endswith(b"\n"):
            if not (received := self._socket.recv(1000)):
                raise ConnectionError("the server has closed the connection")
            answer += received
        server, echo = body.decode().split()
        if echo != str(number) or self.server not in ("", server):
            raise ConnectionError(f"the answer to request {number} was {body!r}")
        self.server = server


class Clients:
    """Clients run from their start until `stop`. Each kind also makes five new requests a second."""

    def __init__(self, namespace: str, records: Records) -> None:
        self.makes_new_requests = True
        self._namespace, self._records = namespace, records
        self._stopped = threading.Event()
        self._kinds = list(itertools.product(PORTS, ADDRESSES))
        self.connections = [
            Connection(*kind, habit, number, records)
            for kind in self._kinds
            for habit, count in CONNECTIONS.items()
            for number in range(count)
        ]
        self.each(Connection.use, self.connections)
        # Threads inherit the namespace of the thread that starts them.
        netns.inside(namespace, partial(in_background, self._make_requests))

    def stop(self) -> None:
        self._stopped.set()

    def having(self, *habits: str) -> list[Connection]:
        return [connection for connection in self.connections if connection.habit in habits]

    def each(self, work: Callable[[Connection], None], connections: Iterable[Connection]) -> None:
        """Call `work` for all these connections side by side, and wait for the end."""

        def run() -> None:
            with ThreadPoolExecutor(len(self.connections)) as pool:
                list(pool.map(work, connections))

        netns.inside(self._namespace, run)

    def are_served_since(self, since_s: float) -> bool:
        return all(connection.served_s >= since_s for connection in self.having(BUSY))

    def _make_requests(self) -> None:
        for connection in (busy := self.having(BUSY)):
            in_background(self._keep_busy, connection)
            time.sleep(REQUEST_INTERVAL_S / len(busy))
        for kind in itertools.cycle(self._kinds):
            if self._stopped.wait(REQUEST_INTERVAL_S / len(self._kinds)):
                return
            if self.makes_new_requests:
                in_background(_use_once, Connection(*kind, "", 0, self._records))

    def _keep_busy(self, connection: Connection) -> None:
        while not self._stopped.wait(REQUEST_INTERVAL_S):
            connection.use()


def _use_once(connection: Connection) -> None:
    connection.use()
    connection.close()
