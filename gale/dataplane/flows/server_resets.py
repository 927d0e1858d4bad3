"""Resets the server's end of TCP connections whose flows have been removed.

gale does not follow sequence numbers, so it cannot send a valid reset by itself. It sends the server a probe instead:
an acknowledgement that lies outside of the window. The server answers with the right numbers (RFC 9293, 3.10.7.4), no
flow claims that answer, and this machine's kernel replies with a reset. The server answers the next probe with a reset
of its own, which confirms that the connection is gone. A probe does no harm to a new connection with the same ports.

A server that is unreachable gets probes until it answers, or until its connections would have timed out anyway.
"""

import asyncio
import random
import socket
import struct
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

import structlog

from gale.dataplane.address import plain
from gale.dataplane.flows.entry_state import quiet_s
from gale.dataplane.packets import ACK, PROTOCOL_TCP, TCP, frame, segment
from gale.log import LogRateLimiter
from gale.runner import in_slices

log = structlog.get_logger()

CONNECTIONS_MAX = 500_000  # that wait for their reset; they take about 50 MB
SERVERS_AT_ONCE = 64  # each needs a socket
BATCH = 16  # connections that get their probes before gale waits for an answer
TRIES = 4  # for one connection, while its server answers
REPLY_TIMEOUT_S = 0.5
REPEAT_S = 1.0  # Linux answers one probe in 500 ms for each connection.
SLOW_AFTER_S, SLOW_REPEAT_S = 600.0, 15.0
SILENT_ROUNDS = 3  # before the log says that a server does not answer

_RST = 0x04
_HALF = 1 << 31
_UNUSED_PORT = 1
"""A server answers a probe from this port with a reset. That shows it to be reachable even if all other answers belong
to new flows by now, and go to their clients."""
_PORTS_AND_FLAGS = struct.Struct("!HH9xB")


class Server(NamedTuple):
    """The two addresses of connections to a server."""

    address: str
    source: str  # the address that the server sees as its client's


@dataclass
class _Backlog:
    """The connections of one server that are not confirmed to be gone."""

    tries: dict[int, int] = field(default_factory=dict)  # source port << 16 | server's port -> answered rounds
    added_s: float = 0.0
    due_s: float = 0.0
    silent: int = 0  # rounds without an answer, in a row
    error: str = ""  # why the last probe could not be sent


class ServerResets:
    """`is_held` tells whether answers to a source address come to this load balancer.

    Connections from a floating address that another load balancer holds wait here, in case the address moves.
    """

    def __init__(self, is_held: Callable[[str], bool]) -> None:
        self._is_held = is_held
        self._backlogs: dict[Server, _Backlog] = {}
        self._count = 0
        self._task: asyncio.Task[None] | None = None
        self._log_limiter = LogRateLimiter("more servers than this have connections that are not reset yet")

    @property
    def waiting(self) -> int:
        """Count the connections that wait for a server that does not answer."""
        return sum(len(backlog.tries) for backlog in self._backlogs.values() if backlog.silent)

    def add(self, server: Server, source_port: int, port: int) -> None:
        """Reset this connection soon. It needs a running event loop."""
        if self._count >= CONNECTIONS_MAX:
            self._warn("too many connections wait for their reset: further ones are not reset on their server", server)
            return
        backlog = self._backlogs.get(server) or self._backlogs.setdefault(server, _Backlog())
        key = source_port << 16 | port
        self._count += key not in backlog.tries
        backlog.tries[key] = 0
        backlog.added_s, backlog.due_s = time.monotonic(), 0.0
        if self._task is None or self._task.done():
            self._task = asyncio.get_running_loop().create_task(self._run())

    async def wait_for_first_probes(self, within_s: float) -> None:
        """Wait until every server has had its first round of probes, but no longer than this."""
        end_s = time.monotonic() + within_s
        while any(not backlog.due_s for backlog in self._backlogs.values()):
            if time.monotonic() >= end_s:
                return
            await asyncio.sleep(0.005)

    def close(self) -> None:
        if self._task:
            self._task.cancel()

    async def _run(self) -> None:
        """Start a round for each server whose time has come. New connections come first."""
        rounds: dict[Server, asyncio.Task[None]] = {}
        try:
            while self._backlogs:
                now_s = time.monotonic()
                self._log_limiter.settle(int(now_s * 1_000))
                rounds = {server: task for server, task in rounds.items() if not task.done()}
                due = [
                    server for server, each in self._backlogs.items() if each.due_s <= now_s and server not in rounds
                ]
                due.sort(key=lambda server: self._backlogs[server].due_s)
                for server in due[: SERVERS_AT_ONCE - len(rounds)]:
                    rounds[server] = asyncio.create_task(self._round(server, self._backlogs[server]))
                await asyncio.sleep(0.02 + 5 * (time.monotonic() - now_s) if rounds else 0.2)
        finally:
            for task in rounds.values():
                task.cancel()

    async def _round(self, server: Server, backlog: _Backlog) -> None:
        added_s, is_held = backlog.added_s, self._is_held(server.source)
        if is_held:
            answered = await self._probe_all(server, backlog)
            if answered and backlog.silent >= SILENT_ROUNDS:
                log.info("a server answers again, and its ended connections are reset", server=server.address)
            backlog.silent = 0 if answered else backlog.silent + 1
            if backlog.silent == SILENT_ROUNDS:
                self._warn("a server does not answer: its ended connections are reset when it does", server)
        age_s = time.monotonic() - backlog.added_s
        if not backlog.tries or age_s > quiet_s()["established"]:
            if backlog.tries and is_held:
                self._warn("a server has not answered for two hours: its ended connections are not reset", server)
            self._count -= len(self._backlogs.pop(server).tries)
        elif backlog.added_s == added_s or backlog.silent:
            backlog.due_s = time.monotonic() + (REPEAT_S if age_s < SLOW_AFTER_S else SLOW_REPEAT_S)

    async def _probe_all(self, server: Server, backlog: _Backlog) -> bool:
        """Probe the connections batch by batch. Return False at the first batch that gets no answer."""
        family = socket.AF_INET6 if ":" in server.address else socket.AF_INET
        keys = list(backlog.tries)
        try:
            with socket.socket(family, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_TCP) as link:
                link.bind((server.source, 0))
                link.connect((server.address, 0))  # so it also receives a copy of each answer
                backlog.error = ""
                async for first in in_slices(range(0, len(keys), BATCH)):
                    batch = [key for key in keys[first : first + BATCH] if key in backlog.tries]
                    if not batch:
                        continue
                    for probe in probes(server, [*batch, _UNUSED_PORT << 16 | batch[0] & 0xFFFF]):
                        link.send(probe)
                    answered = await self._await_reply(link, backlog)
                    for key in batch:  # They go to the end, so that the next round begins with others.
                        if (tries := backlog.tries.pop(key, None)) is None:
                            continue
                        if tries + answered < TRIES:
                            backlog.tries[key] = tries + answered
                        else:
                            self._count -= 1
                    if not answered:
                        return False
        except OSError as error:
            backlog.error = error.strerror or str(error)
            return False
        return True

    async def _await_reply(self, link: socket.socket, backlog: _Backlog) -> bool:
        """Wait for an answer to a probe, and read all that have come. Return whether there was one."""
        answered = False
        with suppress(TimeoutError):
            async with asyncio.timeout(REPLY_TIMEOUT_S):
                while not answered:
                    answered = self._on_packet(await asyncio.get_running_loop().sock_recv(link, 128), link, backlog)
                    await asyncio.sleep(0)
        with suppress(BlockingIOError):
            for _ in range(16 * BATCH):
                answered |= self._on_packet(link.recv(128), link, backlog)
        return answered

    def _on_packet(self, packet: bytes, link: socket.socket, backlog: _Backlog) -> bool:
        """Note what a packet of the server says. Return whether it answers a probe."""
        start = 4 * (packet[0] & 0xF) if link.family == socket.AF_INET else 0  # only IPv4 comes with its header
        if len(packet) < start + _PORTS_AND_FLAGS.size:
            return False
        port, source_port, flags = _PORTS_AND_FLAGS.unpack_from(packet, start)
        key = source_port << 16 | port
        if key not in backlog.tries:
            return bool(source_port == _UNUSED_PORT)
        if flags & _RST:
            del backlog.tries[key]
            self._count -= 1
        return True

    def _warn(self, text: str, server: Server) -> None:
        if self._log_limiter.may(int(time.monotonic() * 1_000)):
            backlog = self._backlogs.get(server, _Backlog())
            why = {"reason": backlog.error} if backlog.error else {}
            log.warning(text, server=server.address, source=server.source, connections=len(backlog.tries), **why)


def probes(server: Server, keys: list[int]) -> list[bytes]:
    """Build the TCP segments that probe these connections.

    Each connection gets four, whose sequence and acknowledgement numbers are half of their range apart. In one of them
    both numbers lie in the past, and a stateful firewall on the server lets that one pass as a late duplicate.
    """
    source, address = plain(server.source), plain(server.address)
    sequence, acknowledged = random.getrandbits(31), random.getrandbits(31)
    return [
        frame(b"", source, address, PROTOCOL_TCP, segment((key >> 16, key & 0xFFFF), *numbers, ACK))[-TCP.size :]
        for numbers in [(sequence + one, acknowledged + other) for one in (0, _HALF) for other in (0, _HALF)]
        for key in keys
    ]
