"""Lets one gRPC port accept connections both with and without TLS, while `tls.optional` is set.

gRPC cannot do that itself. The server therefore listens on two loopback ports, and a relay on the real port passes each
connection to one of them, depending on its first byte.
"""

import asyncio
import socket
from collections import Counter
from contextlib import suppress

from gale.core.text.host_port import split_host_port
from gale.errors import HostError
from gale.net.listener import TLS_HANDSHAKE, Bounds, LimitedListener
from gale.net.rate_limit import Limits
from gale.net.streams import write
from gale.rpc.source_address import PIECE, copy_stream
from gale.runtime.log import Refusals

LOOPBACK = "127.0.0.1"
FIRST_BYTE_S = 2.0

relayed_peers: dict[str, str] = {}
"""This maps the peer that gRPC sees for a relayed connection to the real peer. Both are in gRPC's notation."""


class Relay:
    """A Relay listens on the public "IP:PORT" of a gRPC server. Creating it raises HostError if that is in use."""

    def __init__(self, address: str, limits: Limits, refusals: Refusals) -> None:
        try:
            listener = socket.create_server(split_host_port(address), backlog=socket.SOMAXCONN)
        except OSError as error:
            raise HostError(f"cannot listen on {address}: {error.strerror}") from error
        connections = limits.connections // 3  # a relayed connection takes three open files
        self._listener = LimitedListener(listener, Bounds(connections, 2 * limits.open_per_source, PIECE), refusals)
        self._without_tls = Counter[str]()

    @property
    def without_tls(self) -> set[str]:
        """Return the addresses that currently have a connection without TLS."""
        return set(self._without_tls)

    def open(self, secure_port: int, plain_port: int) -> None:
        """Start relaying connections to these two loopback ports."""

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, source: str) -> None:
            with suppress(OSError, TimeoutError):
                if not (first := await asyncio.wait_for(reader.read(1), FIRST_BYTE_S)):
                    return
                plain = first != TLS_HANDSHAKE
                counted = Counter([source] if plain else [])
                self._without_tls += counted
                try:
                    await _relay(first, reader, writer, plain_port if plain else secure_port)
                finally:
                    self._without_tls -= counted  # This drops an address with its last connection.

        self._listener.open(serve)

    def close(self) -> None:
        self._listener.close()


async def _relay(first: bytes, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, port: int) -> None:
    """Copy data in both directions until the connection ends. `first` was already read. Raises OSError."""
    if not (peer := writer.get_extra_info("peername")):
        return
    # No other socket can share a port that is bound explicitly, so the port identifies this connection.
    answers, requests = await asyncio.open_connection(LOOPBACK, port, local_addr=(LOOPBACK, 0))
    seen_as = f"ipv4:{LOOPBACK}:{requests.get_extra_info('sockname')[1]}"
    relayed_peers[seen_as] = f"ipv4:{peer[0]}:{peer[1]}"
    write(requests, first)
    answering = asyncio.create_task(copy_stream(answers, writer))
    try:
        await copy_stream(reader, requests)
    finally:
        del relayed_peers[seen_as]  # Do this before another connection can get the port.
        answering.cancel()
        requests.transport.abort()
