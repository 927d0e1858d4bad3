"""Finds nodes that only small packets reach: once a minute, each gets a small ping and one as large as its way carries.

Somebody on the way drops large packets then, and the ICMP errors about them. Connections open, and transfers stand
still. A firewall that drops large pings looks the same, and does no harm.
"""

import asyncio
import errno
import os
import socket
import struct
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress

import structlog

from gale.contracts import Operator
from gale.net.ping import HEADER, REPLY, SMALL, echo_request

log = structlog.get_logger()

EVERY_S = 60.0
START_S = 2.0
"""Until there are nodes."""
REPLY_S = 1.0
TRIES = 3
"""The first large ping may teach the kernel that the way carries less. Others may get lost."""
AT_ONCE = 100
PAUSE_S = 0.05

# linux/in.h, icmp.h
_IP_MTU_DISCOVER, _PMTUDISC_DO = 10, 2
_SOL_RAW, _ICMP_FILTER = 255, 1


class PathMtuCheck:
    """Without the right to send pings (CAP_NET_RAW), it finds nothing."""

    def __init__(self) -> None:
        self.small_only = frozenset[str]()
        """Addresses of nodes that only small packets reach."""
        self._identifier = int.from_bytes(os.urandom(2))
        self._socket: socket.socket | None = None
        try:
            self._socket = socket.socket(socket.AF_INET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_ICMP)
            self._socket.setsockopt(socket.IPPROTO_IP, _IP_MTU_DISCOVER, _PMTUDISC_DO)
            self._socket.setsockopt(_SOL_RAW, _ICMP_FILTER, struct.pack("=I", ~(1 << REPLY) & 0xFFFFFFFF))
        except OSError as error:
            log.warning("the size of packets to nodes is not checked", reason=error.strerror)

    def close(self) -> None:
        if self._socket:
            self._socket.close()

    async def run(self, operator: Operator) -> None:
        while True:
            ways = _ways(operator)
            self.note(ways, await self.look(ways))
            await asyncio.sleep(EVERY_S if ways else START_S)

    def note(self, nodes: Collection[str], arrive: Mapping[str, bool]) -> None:
        """`arrive`: as `look` returns it. Of nodes that answer no pings, the last result holds."""
        found = frozenset(node for node in nodes if not arrive.get(node, node not in self.small_only))
        for address in sorted(found - self.small_only):
            log.warning(
                "only small packets reach a node: lower the MTU towards it, unless a firewall drops just large pings",
                address=address,
            )
        for address in sorted(self.small_only & arrive.keys() - found):
            log.info("large packets reach the node again", address=address)
        self.small_only = found

    async def look(self, ways: Mapping[str, int]) -> dict[str, bool]:
        """`ways`: address -> size of the largest packet. Returns whether such packets arrive, for each address that
        answers pings."""
        arrive, heard = dict[str, bool](), set[int]()
        places = list(enumerate(ways if self._socket else ()))
        for _ in range(TRIES):
            waiting = [(number, address) for number, address in places if not arrive.get(address)]
            if not waiting:
                break
            for sent, (number, address) in enumerate(waiting, 1):
                # The small one is last: a firewall that lets only some pings pass drops that one first.
                if not self._send(address, 2 * number + 1, ways[address]):
                    arrive[address] = True
                self._send(address, 2 * number, SMALL)
                if sent % AT_ONCE == 0:
                    await asyncio.sleep(PAUSE_S)
                    heard.update(self._answers())
            await asyncio.sleep(REPLY_S)
            heard.update(self._answers())
            for number, address in waiting:
                if 2 * number + 1 in heard:
                    arrive[address] = True
                elif 2 * number in heard:
                    arrive.setdefault(address, False)
        return arrive

    def _send(self, address: str, sequence: int, size: int) -> bool:
        """False if the kernel has learned by an ICMP error that the way carries less: then senders learn it, too."""
        assert self._socket
        try:
            self._socket.sendto(echo_request(self._identifier, sequence, size), (address, 0))
        except OSError as error:  # others pass, or the way is gone
            return error.errno != errno.EMSGSIZE
        return True

    def _answers(self) -> Iterator[int]:
        """Sequence numbers of the answers to these pings."""
        assert self._socket
        with suppress(BlockingIOError):
            while True:
                packet = self._socket.recv(2 * SMALL)
                kind, _, _, identifier, sequence = HEADER.unpack_from(packet, 4 * (packet[0] & 15))
                if (kind, identifier) == (REPLY, self._identifier):
                    yield sequence


def _ways(operator: Operator) -> dict[str, int]:
    """IPv4 address of each node that gets packets -> size of the largest packet that its way should carry."""
    return {
        way.address: way.mtu
        for name, node in operator.state.nodes.items()
        if node.phase.forwards
        for way in operator.reached(name)
        if way.mtu and not way.trouble and ":" not in way.address
    }
