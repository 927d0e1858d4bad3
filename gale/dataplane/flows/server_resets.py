"""Resets the server's end of TCP connections whose flows have been removed.

A reset needs the exact sequence number, and gale's may be outdated. So it sends the server a probe instead: an
acknowledgement that lies outside of the window. The server replies with the right numbers (RFC 9293, 3.10.7.4). No flow
claims that reply, so this machine's kernel answers it with a reset. The server then replies to the next probe with a
reset of its own, which confirms that the connection is gone. The probes also stop when a new flow has the same ports,
because a NAT in front of the server would answer them with resets, which could end that flow.

A server that is unreachable gets probes until it replies, or until its connections would have timed out anyway.
"""

import asyncio
import random
import socket
import struct
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field

import structlog

from gale.dataplane.encoding.packets import ACK, segment
from gale.dataplane.flows.entry_state import idle_timeouts_s
from gale.dataplane.flows.probe_numbers import Numbers
from gale.dataplane.flows.segment_socket import SegmentSocket, Server
from gale.runtime.log import LogRateLimiter
from gale.runtime.runner import in_slices

log = structlog.get_logger()

CONNECTIONS_MAX = 500_000  # At most this many connections wait for their reset. They take about 150 MB.
SERVERS_AT_ONCE = 64  # Each server that is being probed needs a socket.
BATCH = 16  # This many connections get their probes before gale waits for a reply.
TRIES = 4  # A connection is given up after this many rounds in which its server has replied.
REPLY_TIMEOUT_S = 0.5
REPEAT_S = 1.0  # Linux replies to only one probe in 500 ms for each connection.
SLOW_AFTER_S, SLOW_REPEAT_S = 600.0, 15.0  # After the first of these times, rounds are repeated at the second.
SILENT_ROUNDS = 3  # After this many rounds without a reply, the log says that the server does not answer.

_RST = 0x04
_UNUSED_PORT = 1
"""A server replies to a probe from this port with a reset. That shows that it is reachable, even if all its other
replies belong to new flows by now and go to their clients.
"""
_PORTS_AND_FLAGS = struct.Struct("!HH9xB")


@dataclass
class _Backlog:
    """A _Backlog holds the connections of one server that are not confirmed to be gone."""

    tries: dict[int, int] = field(default_factory=dict)  # source port << 16 | server's port -> answered rounds
    flows: dict[int, tuple[int, bytes]] = field(default_factory=dict)  # key -> former index in `returns`, keepalive
    added_s: float = 0.0
    due_s: float = 0.0
    silent: int = 0  # rounds without an answer, in a row
    error: str = ""  # why the last probe could not be sent


class ServerResets:
    """ServerResets probes servers in the background until their ended connections are gone.

    `is_held` tells whether replies to a source address come to this load balancer. Connections from a floating address
    that another load balancer holds wait here, in case the address moves. `has_flow` tells whether the entry at an
    index of `returns` has a flow with these two ports.
    """

    def __init__(self, is_held: Callable[[str], bool], has_flow: Callable[[int, int, int], bool]) -> None:
        self._has_flow = has_flow
        self._is_held = is_held
        self._backlogs: dict[Server, _Backlog] = {}
        self._count = 0
        self._task: asyncio.Task[None] | None = None
        self._log_limiter = LogRateLimiter("further servers whose connections are not reset yet were not logged")

    @property
    def waiting(self) -> int:
        """Count the connections that wait for a server that does not answer."""
        return sum(len(backlog.tries) for backlog in self._backlogs.values() if backlog.silent)

    def add(self, server: Server, source_port: int, port: int, index: int, numbers: Numbers) -> None:
        """Have this connection reset soon. This needs a running event loop."""
        if self._count >= CONNECTIONS_MAX:
            self._warn("too many connections wait for their reset: further ones are not reset on their server", server)
            return
        backlog = self._backlogs.get(server) or self._backlogs.setdefault(server, _Backlog())
        key = source_port << 16 | port
        self._count += key not in backlog.tries
        backlog.tries[key] = 0
        backlog.flows[key] = index, segment((source_port, port), *numbers.keepalive(), ACK)
        backlog.added_s = time.monotonic()
        backlog.due_s = 0.0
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
                    server
                    for server, backlog in self._backlogs.items()
                    if backlog.due_s <= now_s and server not in rounds
                ]
                due.sort(key=lambda server: self._backlogs[server].due_s)
                for server in due[: SERVERS_AT_ONCE - len(rounds)]:
                    rounds[server] = asyncio.create_task(self._round(server, self._backlogs[server]))
                # With many servers this loop takes long itself, so it pauses in proportion to that.
                busy_pause_s = 0.02 + 5 * (time.monotonic() - now_s)
                await asyncio.sleep(busy_pause_s if rounds else 0.2)
        finally:
            for task in rounds.values():
                task.cancel()

    async def _round(self, server: Server, backlog: _Backlog) -> None:
        """Probe one server's connections, and then schedule its next round or drop its backlog."""
        added_s = backlog.added_s
        is_held = self._is_held(server.source)
        if is_held:
            answered = await self._probe_all(server, backlog)
            if answered and backlog.silent >= SILENT_ROUNDS:
                log.info("a server answers again, and its ended connections are reset", server=server.address)
            backlog.silent = 0 if answered else backlog.silent + 1
            if backlog.silent == SILENT_ROUNDS:
                self._warn("a server does not answer: its ended connections are reset when it does", server)
        age_s = time.monotonic() - backlog.added_s
        if not backlog.tries or age_s > idle_timeouts_s()["established"]:
            if backlog.tries and is_held:
                self._warn("a server has not answered for two hours: its ended connections are not reset", server)
            self._count -= len(self._backlogs.pop(server).tries)
        elif backlog.added_s == added_s or backlog.silent:
            backlog.due_s = time.monotonic() + (REPEAT_S if age_s < SLOW_AFTER_S else SLOW_REPEAT_S)

    async def _probe_all(self, server: Server, backlog: _Backlog) -> bool:
        """Probe the connections batch by batch. Return False at the first batch that gets no reply."""
        keys = list(backlog.tries)
        try:
            with closing(SegmentSocket(server)) as sender:
                backlog.error = ""
                async for first in in_slices(range(0, len(keys), BATCH)):
                    for key in keys[first : first + BATCH]:
                        if key in backlog.flows and self._has_flow(backlog.flows[key][0], key >> 16, key & 0xFFFF):
                            self._forget(backlog, key)
                    batch = [key for key in keys[first : first + BATCH] if key in backlog.tries]
                    if not batch:
                        continue
                    keepalives = [backlog.flows[key][1] for key in batch]
                    for probe in keepalives + _guesses([*batch, _UNUSED_PORT << 16 | batch[0] & 0xFFFF]):
                        sender.send(probe)
                    answered = await self._await_reply(sender.replies, backlog)
                    for key in batch:  # They go to the end, so that the next round begins with others.
                        if (tries := backlog.tries.pop(key, None)) is None:
                            continue
                        if tries + answered < TRIES:
                            backlog.tries[key] = tries + answered
                        else:
                            self._forget(backlog, key)
                    if not answered:
                        return False
        except OSError as error:
            backlog.error = error.strerror or str(error)
            return False
        return True

    async def _await_reply(self, raw_socket: socket.socket, backlog: _Backlog) -> bool:
        """Wait for a reply to a probe, and read all replies that have arrived. Return whether there was one."""
        answered = False
        with suppress(TimeoutError):
            async with asyncio.timeout(REPLY_TIMEOUT_S):
                while not answered:
                    answered = self._on_packet(
                        await asyncio.get_running_loop().sock_recv(raw_socket, 128), raw_socket, backlog
                    )
                    await asyncio.sleep(0)
        with suppress(BlockingIOError):
            for _ in range(16 * BATCH):
                answered |= self._on_packet(raw_socket.recv(128), raw_socket, backlog)
        return answered

    def _on_packet(self, packet: bytes, raw_socket: socket.socket, backlog: _Backlog) -> bool:
        """Process a packet from the server, and return whether it replies to a probe. A reset confirms a connection."""
        # Only an IPv4 packet comes with its header.
        start = 4 * (packet[0] & 0xF) if raw_socket.family == socket.AF_INET else 0
        if len(packet) < start + _PORTS_AND_FLAGS.size:
            return False
        port, source_port, flags = _PORTS_AND_FLAGS.unpack_from(packet, start)
        key = source_port << 16 | port
        if key not in backlog.tries:
            return bool(source_port == _UNUSED_PORT)
        # A NAT in front of the server resets wrong guesses, even if the server has ignored the round's other probes.
        if flags & _RST and backlog.tries[key]:
            self._forget(backlog, key)
        return True

    def _forget(self, backlog: _Backlog, key: int) -> None:
        backlog.tries.pop(key, None)
        del backlog.flows[key]
        self._count -= 1

    def _warn(self, text: str, server: Server) -> None:
        if self._log_limiter.allows(int(time.monotonic() * 1_000)):
            backlog = self._backlogs.get(server, _Backlog())
            why = {"reason": backlog.error} if backlog.error else {}
            log.warning(text, server=server.address, source=server.source, connections=len(backlog.tries), **why)


def _guesses(keys: list[int]) -> list[bytes]:
    """Build the TCP segments that probe these connections if their numbers are outdated."""
    numbers = Numbers(random.getrandbits(32), random.getrandbits(32)).all_guesses()
    return [segment((key >> 16, key & 0xFFFF), *pair, ACK) for pair in numbers for key in keys]
