"""Finds path MTU black holes, which are nodes that only small packets reach.

Once a minute, each node gets a small ping and one that is as large as its next hop should carry. If only the small one
returns, something on the path drops large packets and also the ICMP errors about them. Connections then open, but
transfers stall. A firewall that drops only large pings looks the same, and does no harm.
"""

import asyncio
import errno
import os
import socket
import struct
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress

import structlog

from gale.contracts import Operator
from gale.core.conditions import Condition, Severity
from gale.lb.loop.feature import Feature
from gale.net.ping import HEADER, REPLY, SMALL, echo_request

log = structlog.get_logger()

EVERY_MS = 60_000
START_MS = 2_000
"""This shorter pause applies until there are nodes."""
REPLY_S = 1.0
TRIES = 3
"""The first large ping may only teach the kernel that the path MTU is lower, and others may get lost."""
AT_ONCE = 100  # nodes that are pinged without a pause
PAUSE_S = 0.05

# linux/in.h, icmp.h
_IP_MTU_DISCOVER, _PMTUDISC_DO = 10, 2
_SOL_RAW, _ICMP_FILTER = 255, 1

_BLACK_HOLE = Condition("path_mtu", severity=Severity.NOTICE, cleared_event="large packets reach the node again")
_BLACK_HOLE_TEXT = "only small packets reach a node: lower the MTU towards it, unless a firewall drops just large pings"


class PathMtuCheck(Feature):
    """A PathMtuCheck pings all nodes in use. Without the capability CAP_NET_RAW, it finds nothing.

    `expected` returns the MTU towards each of their addresses.
    """

    name = "path_mtu"

    def __init__(self, expected: Callable[[], Mapping[str, int]] = dict) -> None:
        super().__init__()
        self._expected = expected
        self._mtus: Mapping[str, int] = {}  # as of the last round
        self.add_job(self._round, lambda _: EVERY_MS if self._mtus else START_MS, early=True)
        self._identifier = int.from_bytes(os.urandom(2))
        self._socket: socket.socket | None = None
        try:
            self._socket = socket.socket(socket.AF_INET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_ICMP)
            self._socket.setsockopt(socket.IPPROTO_IP, _IP_MTU_DISCOVER, _PMTUDISC_DO)
            self._socket.setsockopt(_SOL_RAW, _ICMP_FILTER, struct.pack("=I", ~(1 << REPLY) & 0xFFFFFFFF))
        except OSError as error:
            log.warning("the path MTU to the nodes cannot be checked", reason=error.strerror)

    @property
    def small_only(self) -> frozenset[str]:
        """Return the addresses of the nodes that only small packets reach."""
        return frozenset(condition.subject for condition in self._conditions)

    def close(self) -> None:
        super().close()
        if self._socket:
            self._socket.close()

    async def _round(self) -> None:
        self._mtus = self._expected()
        self.record(self._mtus, await self.probe(self._mtus))

    def record(self, nodes: Collection[str], arrive: Mapping[str, bool]) -> None:
        """Update `small_only` from a result of `probe`. A node that replies to no ping keeps its last result."""
        for address in self.small_only.difference(nodes, arrive):
            self._conditions.forget(_BLACK_HOLE, address)
        for address, large_pings_arrive in sorted(arrive.items()):
            if large_pings_arrive or address not in nodes:
                self._conditions.clear(_BLACK_HOLE, address)
            else:
                self._conditions.report(_BLACK_HOLE.because(_BLACK_HOLE_TEXT, subject=address, address=address))

    async def probe(self, mtus: Mapping[str, int]) -> dict[str, bool]:
        """Ping each address with packets of its MTU. Return whether they arrive, for the addresses that reply."""
        arrive: dict[str, bool] = {}
        replied = set[int]()  # sequence numbers, which are even for small pings and odd for large ones
        numbered = list(enumerate(mtus if self._socket else ()))
        for _ in range(TRIES):
            waiting = [(number, address) for number, address in numbered if not arrive.get(address)]
            if not waiting:
                break
            for sent, (number, address) in enumerate(waiting, 1):
                # The small ping goes last, so that a firewall that limits the rate of pings drops that one first.
                if not self._send(address, 2 * number + 1, mtus[address]):
                    arrive[address] = True
                self._send(address, 2 * number, SMALL)
                if sent % AT_ONCE == 0:
                    await asyncio.sleep(PAUSE_S)
                    replied.update(self._replies())
            await asyncio.sleep(REPLY_S)
            replied.update(self._replies())
            for number, address in waiting:
                if 2 * number + 1 in replied:
                    arrive[address] = True
                elif 2 * number in replied:
                    arrive.setdefault(address, False)
        return arrive

    def _send(self, address: str, sequence: int, size: int) -> bool:
        """Send one ping. Return False if an ICMP error has lowered the path MTU, which other senders then learn too."""
        assert self._socket
        try:
            self._socket.sendto(echo_request(self._identifier, sequence, size), (address, 0))
        except OSError as error:  # Other errors are temporary, or mean that the route is gone.
            return error.errno != errno.EMSGSIZE
        return True

    def _replies(self) -> Iterator[int]:
        """Yield the sequence numbers of the replies that have arrived."""
        assert self._socket
        with suppress(BlockingIOError):
            while True:
                packet = self._socket.recv(2 * SMALL)
                kind, _, _, identifier, sequence = HEADER.unpack_from(packet, 4 * (packet[0] & 15))
                if (kind, identifier) == (REPLY, self._identifier):
                    yield sequence


def expected_mtus(operator: Operator) -> dict[str, int]:
    """Return the MTU of the next hop for the IPv4 address of each node that gets packets."""
    return {
        hop.address: hop.mtu
        for name, node in operator.state.nodes.items()
        if node.phase.forwards
        for hop in operator.reached(name)
        if hop.mtu and not hop.trouble and ":" not in hop.address
    }
