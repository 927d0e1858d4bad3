"""Carries UDP datagrams between load balancers, on the same port number as their TCP connections.

Each peer has its own connected socket, so the kernel drops datagrams from other addresses.
"""

import asyncio
import socket
from collections.abc import Callable, Collection, Iterable
from functools import partial

from gale.core.text.host_port import split_host_port
from gale.errors import HostError


class Datagrams:
    """Datagrams has one socket for each peer, at addresses of the form "IP:PORT".

    The constructor raises HostError if the port is in use.
    """

    def __init__(self, me: str, peers: Iterable[str]) -> None:
        self.on_datagram: Callable[[str, bytes], None] = lambda peer, datagram: None
        self._me = me
        self._sockets: dict[str, socket.socket] = {}
        self._transports: dict[socket.socket, asyncio.DatagramTransport] = {}
        self._starting: dict[socket.socket, asyncio.Task[None]] = {}  # the sockets that are getting their transports
        self._serves = False
        try:
            self.set_peers(set(peers))
        except HostError:
            self.close()
            raise

    def set_peers(self, peers: Collection[str]) -> None:
        """Open a socket for each new peer, and close those of former peers. Raises HostError."""
        for peer in self._sockets.keys() - set(peers):
            self._close(self._sockets.pop(peer))
        for peer in set(peers) - self._sockets.keys():
            self._sockets[peer] = self._open(peer)
            if self._serves:
                self._start(peer)

    async def serve(self, on_datagram: Callable[[str, bytes], None]) -> None:
        """Call `on_datagram` with the address of a peer and its datagram."""
        self.on_datagram = on_datagram
        self._serves = True
        await asyncio.gather(*map(self._start, self._sockets))

    def send(self, peer: str, datagram: bytes) -> None:
        """Send a datagram. Errors are ignored, as a datagram may get lost anyway."""
        try:
            self._sockets[peer].send(datagram)
        except (OSError, KeyError):
            return

    def close(self) -> None:
        self.set_peers(())

    def _open(self, peer: str) -> socket.socket:
        link = socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        try:
            # With SO_REUSEADDR, any local user could bind the port too, and take the heartbeats away.
            link.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            link.bind(split_host_port(self._me))
            link.connect(split_host_port(peer))
        except OSError as error:
            link.close()
            raise HostError(f"Raft cannot bind the UDP port of {self._me}: {error.strerror}") from error
        return link

    def _start(self, peer: str) -> asyncio.Task[None]:
        link = self._sockets[peer]
        self._starting[link] = asyncio.get_running_loop().create_task(self._receive_on(link, peer))
        return self._starting[link]

    async def _receive_on(self, link: socket.socket, peer: str) -> None:
        # `add_reader` would not do: uvloop removes a reader forever when the peer's port is closed for a moment.
        self._transports[link], _ = await asyncio.get_running_loop().create_datagram_endpoint(
            partial(_Receiver, self, peer), sock=link
        )
        del self._starting[link]
        if self._sockets.get(peer) is not link:  # The peer was removed in the meantime.
            self._close(link)

    def _close(self, link: socket.socket) -> None:
        if link in self._transports:  # The transport owns the socket.
            self._transports.pop(link).close()
        elif link not in self._starting:
            link.close()


class _Receiver(asyncio.DatagramProtocol):
    """A _Receiver passes on the datagrams of one peer."""

    def __init__(self, datagrams: Datagrams, peer: str) -> None:
        self._datagrams = datagrams
        self._peer = peer

    def datagram_received(self, data: bytes, _: object) -> None:
        self._datagrams.on_datagram(self._peer, data)
