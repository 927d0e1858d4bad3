"""Carries UDP datagrams between load balancers, on the same port number as their TCP connections.

Each peer has its own connected socket, so the kernel drops datagrams from other addresses.
"""

import asyncio
import socket
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial

from gale.errors import HostError


class Datagrams:
    """Datagrams has one socket for each peer, at addresses of the form "IP:PORT".

    The constructor raises HostError if the port is in use.
    """

    def __init__(self, me: str, peers: Iterable[str]) -> None:
        self.on_datagram: Callable[[str, bytes], None] = lambda peer, datagram: None
        self._sockets: dict[str, socket.socket] = {}
        self._transports: list[asyncio.DatagramTransport] = []
        try:
            for peer in peers:
                self._sockets[peer] = link = socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
                # With SO_REUSEADDR, any local user could bind the port too, and take the heartbeats away.
                link.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
                link.bind(_split(me))
                link.connect(_split(peer))
        except OSError as error:
            self.close()
            raise HostError(f"Raft cannot bind the UDP port of {me}: {error.strerror}") from error

    async def serve(self, on_datagram: Callable[[str, bytes], None]) -> None:
        """Call `on_datagram` with the address of a peer and its datagram."""
        self.on_datagram = on_datagram
        for peer, link in self._sockets.items():
            # `add_reader` would not do: uvloop removes a reader forever when the peer's port is closed for a moment.
            transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(
                partial(_Receiver, self, peer), sock=link
            )
            self._transports.append(transport)

    def send(self, peer: str, datagram: bytes) -> None:
        """Send a datagram. Errors are ignored, as a datagram may get lost anyway."""
        with suppress(OSError):
            self._sockets[peer].send(datagram)

    def close(self) -> None:
        for transport in self._transports:
            transport.close()
        if not self._transports:  # Otherwise the transports own the sockets.
            for link in self._sockets.values():
                link.close()
        self._sockets.clear()
        self._transports.clear()


class _Receiver(asyncio.DatagramProtocol):
    """A _Receiver passes on the datagrams of one peer."""

    def __init__(self, datagrams: Datagrams, peer: str) -> None:
        self._datagrams = datagrams
        self._peer = peer

    def datagram_received(self, data: bytes, _: object) -> None:
        self._datagrams.on_datagram(self._peer, data)


def _split(address: str) -> tuple[str, int]:
    ip, _, port = address.rpartition(":")
    return ip, int(port)
