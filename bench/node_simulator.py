"""Simulates thousands of gale-node agents in one process.

Each has its own address, and one stream of checks to each load balancer. It connects, gives up and retries as the real
agent does. The program prints statistics as a JSON line every second. A node whose name arrives on its standard input
falls silent.
"""

import argparse
import asyncio
import gc
import json
import random
import resource
import struct
import sys
import time
from collections import Counter
from functools import cache
from typing import cast

import uvloop

from gale.core.backoff import backoff_s
from gale.node.session import CHECKS_PER_ANSWER, CONNECT_S, GOODBYE_S, RETRY_MAX_S, with_answer_request
from gale.rpc.client import QUEUED_MAX_S
from gale.rpc.v1 import node_pb2 as pb

TICK_S = 0.01
CONNECTIONS_PER_S = 400  # Nodes connect to each server at this pace.

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, RESET, SETTINGS, PING, GOAWAY, WINDOW = 0, 1, 3, 4, 6, 7, 8
ACK, END_HEADERS, END_STREAM = 0x1, 0x4, 0x1
INITIAL_WINDOW_SIZE = 4
WINDOW_MAX = (1 << 31) - 1
FRAME_HEAD, MESSAGE_HEAD = 9, 5
CONFIG_STREAM, CHECKS_STREAM = 1, 3


def address_of(number: int) -> str:
    """Return the address of the simulated node with this number, from 1 to 65534."""
    return f"10.78.{number >> 8}.{number & 255}"


def name_of(number: int) -> str:
    return f"crowd-{number}"


def frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3, "big") + struct.pack(">BBI", kind, flags, stream) + payload


def literal(name: str, value: str) -> bytes:
    """Encode a header as an HPACK literal that uses no table."""
    return b"\0" + bytes([len(name)]) + name.encode() + bytes([len(value)]) + value.encode()


def call(authority: str, scheme: str, method: str, stream: int) -> bytes:
    """Return the frame that starts a call."""
    headers = {
        ":method": "POST",
        ":scheme": scheme,
        ":path": f"/gale.v1.NodeService/{method}",
        ":authority": authority,
        "content-type": "application/grpc",
        "te": "trailers",  # codespell:ignore te
    }
    return frame(HEADERS, END_HEADERS, stream, b"".join(literal(name, value) for name, value in headers.items()))


@cache
def preamble(authority: str, scheme: str) -> bytes:
    """Return what a connection begins with: the preface, maximal windows, and a call of GetConfig."""
    settings = frame(SETTINGS, 0, 0, struct.pack(">HI", INITIAL_WINDOW_SIZE, WINDOW_MAX))
    window = frame(WINDOW, 0, 0, struct.pack(">I", WINDOW_MAX - 65_535))
    request = frame(DATA, END_STREAM, CONFIG_STREAM, bytes(MESSAGE_HEAD))
    return PREFACE + settings + window + call(authority, scheme, "GetConfig", CONFIG_STREAM) + request


def message(check: pb.Check) -> bytes:
    packed = check.SerializeToString()
    return frame(DATA, 0, CHECKS_STREAM, b"\0" + len(packed).to_bytes(4, "big") + packed)


class CheckCounts:
    """CheckCounts holds what all simulated nodes have sent and received since the last line of statistics."""

    def __init__(self) -> None:
        self.checks = self.replies = self.lost = 0
        self.last_lost = ""


class CheckStream(asyncio.Protocol):
    """A CheckStream is the connection of one simulated node to one load balancer.

    The gRPC library cannot bind the source address of a connection, and needs 0.2 ms per check. So this class writes
    the few necessary HTTP/2 frames itself: settings, the headers of two calls, and data. It ignores the server's flow
    control windows, because a check has only 40 bytes and gRPC reopens them long before they are full.
    """

    def __init__(self, authority: str, scheme: str, counts: CheckCounts) -> None:
        self._preamble = preamble(authority, scheme)
        self._checks_call = call(authority, scheme, "Checks", CHECKS_STREAM)
        self._counts = counts
        self._transport: asyncio.Transport | None = None
        self._unread = b""
        self.reply = b""
        self.reason = ""
        self.heard_s = 0.0
        # These are set when the server has sent its first frame, and its settings for nodes. A close sets both.
        self.connected, self.configured = asyncio.Event(), asyncio.Event()
        self.closed = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.write(self._preamble)

    def connection_lost(self, reason: Exception | None) -> None:
        self._transport = None
        self.reason = self.reason or repr(reason)
        self.connected.set()
        self.configured.set()
        if not self.closed.done():
            self.closed.set_result(None)

    def check(self, message: bytes) -> None:
        if self._transport:
            self._transport.write(message)
            self._counts.checks += 1

    def close(self) -> None:
        if self._transport:
            self._transport.abort()

    def data_received(self, data: bytes) -> None:
        unread = self._unread + data if self._unread else data
        start = 0
        while start + FRAME_HEAD <= len(unread):
            size = int.from_bytes(unread[start : start + 3], "big")
            end = start + FRAME_HEAD + size
            if end > len(unread):
                break
            stream = unread[start + FRAME_HEAD - 1]
            self._handle_frame(unread[start + 3], unread[start + 4], stream, unread[start + FRAME_HEAD : end])
            start = end
        self._unread = unread[start:]

    def _handle_frame(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        self.connected.set()
        if stream == CONFIG_STREAM and self.configured.is_set():
            return
        if stream == CONFIG_STREAM and kind == DATA and self._transport:
            self._transport.write(self._checks_call)
            self.heard_s = time.monotonic()
            self.configured.set()
        elif kind == DATA:
            self.heard_s = time.monotonic()
            self.reply = payload
            self._counts.replies += 1
        elif kind in (SETTINGS, PING) and not flags & ACK and self._transport:
            self._transport.write(frame(kind, ACK, 0, payload if kind == PING else b""))
        elif kind in (GOAWAY, RESET) or (kind == HEADERS and flags & END_STREAM):
            self.reason = self.reason or repr(payload)
            self.close()


class Node:
    """A Node is one simulated agent, which sends the same check on all of its streams."""

    def __init__(self, number: int, servers: list[str], reports_to: int) -> None:
        self.name = name_of(number)
        self.address = address_of(number)
        self.streams: dict[str, CheckStream] = {}
        self.silent = False
        self.last_s = 0.0
        check = pb.Check(node=self.name, weight=1, reports_to=reports_to, condition=pb.CONDITION_SERVING)
        self._messages = [message(with_answer_request(check, turn)) for turn in range(CHECKS_PER_ANSWER)]
        self._turn = number  # This staggers the nodes' requests for replies.

    def add_stream(self, server: str, stream: CheckStream) -> None:
        self.streams[server] = stream
        if not self.silent:
            stream.check(self._messages[0])

    def send_checks(self, overdue_s: float) -> None:
        if not self.silent:
            self.last_s = time.monotonic()
            for stream in self.streams.values():
                if self.last_s - stream.heard_s > overdue_s:
                    stream.reason = "its answer is overdue"
                    stream.close()
                else:
                    stream.check(self._messages[self._turn % CHECKS_PER_ANSWER])
            self._turn += 1


class NodeSimulator:
    """A NodeSimulator keeps all simulated nodes connected, and paces their checks."""

    def __init__(self, options: argparse.Namespace) -> None:
        servers = options.servers.split(",")
        self.interval_s: float = options.interval
        self._counts = CheckCounts()
        self.nodes = [
            Node(number, servers, options.reports_to) for number in range(options.first, options.first + options.nodes)
        ]
        self._tasks = [
            asyncio.create_task(self._stay_connected(node, server, turn / CONNECTIONS_PER_S))
            for turn, node in enumerate(self.nodes)
            for server in servers
        ]

    async def _stay_connected(self, node: Node, server: str, after_s: float) -> None:
        """Connect a node to a server after a delay, and reconnect whenever the connection is lost."""
        await asyncio.sleep(after_s)
        attempt = 0
        while True:
            if stream := await self._connect(node, server):
                node.add_stream(server, stream)
                await stream.closed
                del node.streams[server]
                self._counts.lost += 1
                self._counts.last_lost = f"{node.name} by {server}: {stream.reason}"
                attempt = 0 if stream.reply else attempt
            await asyncio.sleep(backoff_s(attempt, random.random(), most_s=min(RETRY_MAX_S, 1.5 * self.interval_s)))
            attempt += 1

    async def _connect(self, node: Node, server: str) -> CheckStream | None:
        """Connect and call GetConfig. Return None if that fails or takes too long."""
        host, _, port = server.rpartition(":")
        stream = CheckStream(server, "http", self._counts)
        try:
            async with asyncio.timeout(CONNECT_S):
                await asyncio.get_running_loop().create_connection(
                    lambda: stream, host, int(port), local_addr=(node.address, 0)
                )
                await stream.connected.wait()
            await asyncio.wait_for(stream.configured.wait(), QUEUED_MAX_S)
        except OSError:
            stream.close()
            return None
        return stream

    async def send_checks(self) -> None:
        """Send one check per node and interval, spread evenly. After a delay it catches up, but sends nothing twice."""
        turn = time.monotonic()
        done = 0
        while True:
            elapsed = (time.monotonic() - turn) / self.interval_s
            due = min(len(self.nodes), int(elapsed * len(self.nodes)))
            overdue_s = max((CHECKS_PER_ANSWER + 2) * self.interval_s, GOODBYE_S)
            for node in self.nodes[done:due]:
                node.send_checks(overdue_s)
            done = due
            if done == len(self.nodes):
                turn += self.interval_s
                done = 0
            await asyncio.sleep(TICK_S)

    async def report(self) -> None:
        while True:
            await asyncio.sleep(1.0)
            emit(self.take_statistics())

    def take_statistics(self) -> dict[str, object]:
        """Return the statistics since the previous call, and reset the counts."""
        counts = self._counts
        streams = [stream for node in self.nodes for stream in node.streams.values()]
        standing: Counter[str] = Counter()
        for reply, count in Counter(stream.reply for stream in streams).items():
            standing[phase(reply)] += count
        line = {"connections": len(streams), **vars(counts), "standing": dict(standing)}
        counts.checks = counts.replies = counts.lost = 0
        return line

    def silence(self, name: str) -> None:
        node = next(node for node in self.nodes if node.name == name)
        node.silent = True
        emit({"silent": name, "last_s": node.last_s})


def phase(reply: bytes) -> str:
    """Return the phase or the refusal that a load balancer's reply reports."""
    if not reply:
        return "unanswered"
    answer = pb.CheckReply.FromString(reply[MESSAGE_HEAD:])
    return f"refused: {answer.refusal}" if answer.refusal else answer.phase


def emit(line: dict[str, object]) -> None:
    print(json.dumps(line), flush=True)


async def stdin_reader() -> asyncio.StreamReader:
    reader = asyncio.StreamReader()
    protocol = asyncio.StreamReaderProtocol(reader)
    await asyncio.get_running_loop().connect_read_pipe(lambda: protocol, sys.stdin)
    return reader


async def run(options: argparse.Namespace) -> None:
    files = options.nodes * len(options.servers.split(",")) + 100
    hard = max(files, resource.getrlimit(resource.RLIMIT_NOFILE)[1])
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    simulator = NodeSimulator(options)
    gc.disable()  # Its pauses would be mistaken for delays of the load balancers.
    tasks = [asyncio.create_task(simulator.send_checks()), asyncio.create_task(simulator.report())]
    reader = await stdin_reader()
    while line := await reader.readline():
        simulator.silence(line.decode().strip())
    for task in tasks:
        task.cancel()


def main() -> None:
    parser = argparse.ArgumentParser(description="Simulate many nodes that send checks.")
    parser.add_argument("--servers", required=True, help="the load balancers' node ports, as IP:PORT,IP:PORT,…")
    parser.add_argument("--nodes", type=int, default=1000)
    parser.add_argument("--first", type=int, default=1, help="the number of the first node, for a second process")
    parser.add_argument("--interval", type=float, default=5 / 3, help="seconds between two checks of a node")
    parser.add_argument("--reports-to", type=int, default=3, help="how many load balancers a node claims to report to")
    uvloop.run(run(parser.parse_args()))


if __name__ == "__main__":
    main()
