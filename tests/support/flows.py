"""Keeps flows open and sends requests on them in rounds. It prints one JSON line, a Round, for each round."""

import argparse
import asyncio
import json
import resource
import signal
import socket
import struct
import sys
import time
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from functools import partial
from typing import Any, NamedTuple, cast

import uvloop

from gale_lab.clients.traffic import end_at_eof

OPEN_TIMEOUT_S = 3.0
ANSWER_TIMEOUT_S = 15.0
"""TCP retransmits after 0.2, 0.6, 1.4 and 3 seconds, so a request to a dying node can still reach another one."""
OPENED_AT_ONCE = 200
BIND_ADDRESS_NO_PORT = 24  # IP_BIND_ADDRESS_NO_PORT binds the address now, and chooses the port on connect.
SLOW_S = 0.01  # The kernel's ticks are too coarse to measure shorter waits.
LAST_DATA_RECV = struct.Struct("52xI")  # This is the field tcpi_last_data_recv of struct tcp_info.
NO_ANSWER = "no answer"
END_OF_HEADER = b"\r\n\r\n"


class BrokenFlowError(Exception):
    """A flow has broken. The error's text says how."""


class Broken(NamedTuple):
    """Broken records that a flow broke, with the monotonic time at which that was noticed.

    `node` is the flow's node, or "" if none had responded yet.
    """

    at_s: float
    node: str
    kind: str


@dataclass(frozen=True, slots=True)
class Round:
    """A Round is the result of sending one request on every flow, each at a different moment.

    - `opened`, `alive` and `nodes` count flows.
    - `longest_s` is the longest time from a request to its response or reset. Requests that timed out are left out.
    - `broken` lists the flows that broke since the previous round.
    - `crossed` counts the responses with another flow's token, since the start.
    - `moved` counts the responses from another node than the one before, since the start.
    """

    began_s: float
    ended_s: float
    number: int
    opened: int
    alive: int
    crossed: int
    moved: int
    longest_s: float = 0.0
    nodes: dict[str, int] = field(default_factory=dict)
    broken: list[Broken] = field(default_factory=list)

    @classmethod
    def from_json(cls, record: Mapping[str, Any]) -> "Round":
        return cls(**{**record, "broken": [Broken(*entry) for entry in record["broken"]]})


class KeptFlow(asyncio.Protocol, asyncio.DatagramProtocol):
    """A KeptFlow is one long-lived flow. It sends its own token, and the server returns its name and that token.

    `node` is the node that responded last, or "" before the first response. `broken` says how the flow broke, or is ""
    while it works. A broken flow stays broken.
    """

    def __init__(self, token: str, tcp: bool, answer_within_s: float = ANSWER_TIMEOUT_S) -> None:
        self.token = token
        self._answer_within_s = answer_within_s
        self.node = ""
        self.broken = ""
        self.crossed = 0
        self.moved = 0
        self.took_s = 0.0  # This is how long the last request took.
        self._tcp = tcp
        self._received = b""
        self._send: Callable[[], None] | None = None  # This sends a request, once there is a transport.
        self._transport: asyncio.BaseTransport | None = None
        self._answer: asyncio.Future[bytes] | None = None

    async def open(self, host: str, port: int, source: tuple[str, int] | None) -> None:
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(OPEN_TIMEOUT_S):
                if self._tcp:
                    family = socket.AF_INET6 if ":" in host else socket.AF_INET
                    bound = socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
                    if source:
                        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                        bound.setsockopt(socket.IPPROTO_IP, BIND_ADDRESS_NO_PORT, 1)
                        bound.bind(source)
                    await loop.sock_connect(bound, (host, port))
                    await loop.create_connection(lambda: self, sock=bound)
                else:
                    await loop.create_datagram_endpoint(lambda: self, local_addr=source, remote_addr=(host, port))
        except TimeoutError:
            self.broken = "not opened: timeout"
        except OSError as error:
            self.broken = f"not opened: {error.strerror or error}"

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport
        # uvloop's transports have the interface of asyncio's, but do not inherit from them.
        if self._tcp:
            request = f"GET /{self.token} HTTP/1.1\r\nHost: lab\r\n\r\n".encode()
            self._send = partial(cast(asyncio.Transport, transport).write, request)
        else:
            self._send = partial(cast(asyncio.DatagramTransport, transport).sendto, self.token.encode())

    def data_received(self, data: bytes) -> None:
        self._received += data
        _, end, body = self._received.partition(END_OF_HEADER)
        if end and body.endswith(b"\n"):
            self._received = b""
            self._take(body)

    def datagram_received(self, data: bytes, addr: object) -> None:
        self._take(data)

    def _take(self, body: bytes) -> None:
        if self._answer and not self._answer.done():
            self._answer.set_result(body)

    def error_received(self, exc: Exception) -> None:
        self._fail(exc)

    def connection_lost(self, exc: Exception | None) -> None:
        self._fail(exc)

    def _fail(self, error: Exception | None) -> None:
        kind = "closed" if error is None else "reset" if isinstance(error, ConnectionResetError) else str(error)
        if self._answer and not self._answer.done():
            self._answer.set_exception(BrokenFlowError(kind))
        elif self._tcp:
            self.broken = self.broken or kind

    async def request(self) -> None:
        """Send a request and wait for its response. Record any failure."""
        if self.broken or self._send is None or self._transport is None:
            return
        self._answer = asyncio.get_running_loop().create_future()
        sent_s = time.monotonic()
        try:
            async with asyncio.timeout(self._answer_within_s):
                self._send()
                node, _, token = (await self._answer).decode(errors="replace").strip().partition(" ")
        except TimeoutError:
            self.broken = NO_ANSWER
        except BrokenFlowError as error:
            self.broken = str(error)
        else:
            self.crossed += token != self.token
            self.moved += node != (self.node or node)
            self.node = node
        self.took_s = time.monotonic() - sent_s
        if self.broken:
            self._transport.close()
        elif self._tcp and self.took_s > SLOW_S and not self._transport.is_closing():
            self.took_s = max(SLOW_S, arrival_s(self._transport.get_extra_info("socket")) - sent_s)


def arrival_s(connection: socket.socket) -> float:
    """Return the monotonic time at which the kernel received a connection's last data, to within one of its ticks.

    On a busy machine, this process may read a response several tenths of a second later. That is no pause of the
    load balancer.
    """
    (ago_ms,) = LAST_DATA_RECV.unpack(connection.getsockopt(socket.SOL_TCP, socket.TCP_INFO, LAST_DATA_RECV.size))
    return time.monotonic() - ago_ms / 1_000


class KeptFlows:
    """KeptFlows opens all flows, runs the rounds, and prints their results."""

    def __init__(self, options: argparse.Namespace) -> None:
        host, _, port = options.at.rpartition(":")
        self._host, self._port = host.strip("[]"), int(port)
        self._sources = options.source or [None]
        self._first_port = options.first_port
        self._interval_s = options.interval
        self._ending = asyncio.Event()
        self._flows = [
            KeptFlow(f"{options.seed}-{number}", options.protocol == "tcp", options.answer_within)
            for number in range(options.flows)
        ]
        self._reported: set[KeptFlow] = set()

    def end(self) -> None:
        self._ending.set()

    async def run(self) -> None:
        gate = asyncio.Semaphore(OPENED_AT_ONCE)
        number, began_s = 0, time.monotonic()
        await asyncio.gather(*(self._open(flow, i, gate) for i, flow in enumerate(self._flows)))
        while True:
            self._report(number, began_s)
            if await self._ends_within(began_s + self._interval_s - time.monotonic()):
                return
            number, began_s = number + 1, time.monotonic()
            await asyncio.gather(*(self._request(flow, i) for i, flow in enumerate(self._flows) if not flow.broken))

    async def _ends_within(self, seconds: float) -> bool:
        with suppress(TimeoutError):
            async with asyncio.timeout(max(0.0, seconds)):
                await self._ending.wait()
        return self._ending.is_set()

    async def _request(self, flow: KeptFlow, number: int) -> None:
        """Send a flow's request at its own moment in the interval. A veth would drop a thousand that come at once."""
        if not await self._ends_within(self._interval_s * number / len(self._flows)):
            await flow.request()

    async def _open(self, flow: KeptFlow, number: int, gate: asyncio.Semaphore) -> None:
        """Open a flow from the next source address in turn. With a first port, each source counts up from that port."""
        source = self._sources[number % len(self._sources)]
        port = self._first_port + number // len(self._sources) if self._first_port else 0
        async with gate:
            if not self._ending.is_set():
                await flow.open(self._host, self._port, (source, port) if source else None)
                await flow.request()

    def _report(self, number: int, began_s: float) -> None:
        now_s = time.monotonic()
        changes = [flow for flow in self._flows if flow.broken and flow not in self._reported]
        self._reported.update(changes)
        answered = [flow for flow in self._flows if flow.node]
        round_ = Round(
            began_s,
            now_s,
            number,
            len(answered),
            sum(not flow.broken for flow in answered),
            sum(flow.crossed for flow in self._flows),
            sum(flow.moved for flow in self._flows),
            max((flow.took_s for flow in answered if flow.broken != NO_ANSWER), default=0.0),
            dict(Counter(flow.node for flow in answered if not flow.broken)),
            [Broken(now_s, flow.node, flow.broken) for flow in changes],
        )
        sys.stdout.write(json.dumps(asdict(round_)) + "\n")
        sys.stdout.flush()


async def keep(options: argparse.Namespace) -> None:
    flows = KeptFlows(options)
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, flows.end)
    loop.add_reader(sys.stdin.fileno(), end_at_eof, loop, flows)
    await flows.run()


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="keep flows and ask on each, again and again")
    parser.add_argument("--at", required=True, help="IP:PORT or [IPV6]:PORT")
    parser.add_argument("--flows", type=int, default=100)
    parser.add_argument("--interval", type=float, default=0.5, help="seconds from one round to the next")
    parser.add_argument("--answer-within", type=float, default=ANSWER_TIMEOUT_S, help="seconds, else it is broken")
    parser.add_argument("--protocol", choices=["tcp", "udp"], default="tcp")
    parser.add_argument("--source", action="append", help="an address of ours; flows take turns among several")
    parser.add_argument("--first-port", type=int, default=0, help="our ports, counted up from here for each source")
    parser.add_argument("--seed", default="0", help="what every word begins with")
    return parser.parse_args()


if __name__ == "__main__":
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    uvloop.run(keep(parse()))
