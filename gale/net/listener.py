"""A TCP listener with limits: connections in all and from one address, and the time for a TLS handshake.

Strangers can reach it, so it refuses them as early as possible, and counts the refusals.
"""

import asyncio
import socket
import ssl
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from gale.log import Refusals

HANDSHAKE_S = 1.0
PAUSE_S = 0.1
TLS_HANDSHAKE = b"\x16"  # the first byte that a TLS client sends
FIRST_BYTE_S = 0.5

# Serves a connection from an address. It may raise ValueError to refuse the peer.
Serve = Callable[[asyncio.StreamReader, asyncio.StreamWriter, str], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class Bounds:
    connections: int
    per_source: int  # connections from one address
    read_ahead: int  # buffered bytes of a connection


class LimitedListener:
    """Owns the `listener` socket. `context` returns the TLS context for the next connection. `refuses` returns why an
    address is refused; empty if it is not. With `tls_optional`, clients may also come without TLS."""

    def __init__(
        self,
        listener: socket.socket,
        bounds: Bounds,
        refusals: Refusals,
        context: Callable[[], ssl.SSLContext] | None = None,
        refuses: Callable[[str], str] = lambda source: "",
        tls_optional: bool = False,
    ) -> None:
        self._listener = listener
        self._listener.setblocking(False)
        self._bounds = bounds
        self._refusals = refusals
        self._context = context
        self._refuses = refuses
        self._tls_optional = tls_optional
        self._open: dict[str, int] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def address(self) -> str:
        return str(self._listener.getsockname()[0])

    def open(self, serve: Serve) -> None:
        self._spawn(self._accept(serve))

    def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        self._listener.close()

    async def _accept(self, serve: Serve) -> None:
        loop = asyncio.get_running_loop()
        while True:
            try:
                connection, (source, *_) = await loop.sock_accept(self._listener)
            except OSError as error:  # too many open files, or the peer has already gone
                self._refusals.note(source="listener", reason=f"cannot accept: {error.strerror}")
                await asyncio.sleep(PAUSE_S)
                continue
            open_here, bounds = self._open.get(source, 0), self._bounds
            reason = self._refuses(source)
            if not reason and (open_here >= bounds.per_source or sum(self._open.values()) >= bounds.connections):
                reason = "too many connections"
            if reason:
                self._refusals.note(source=source, reason=reason)
                connection.close()
            else:
                self._open[source] = open_here + 1
                self._spawn(self._admit(connection, source, serve))

    async def _admit(self, connection: socket.socket, source: str, serve: Serve) -> None:
        loop = asyncio.get_running_loop()
        reader = asyncio.StreamReader(limit=self._bounds.read_ahead)
        protocol = asyncio.StreamReaderProtocol(reader)
        transport: asyncio.Transport | None = None
        secure: dict[str, Any] = {}
        try:
            if self._context and (not self._tls_optional or await _begins_with_tls(connection)):
                secure = {"ssl": self._context(), "ssl_handshake_timeout": HANDSHAKE_S}
            transport, _ = await loop.connect_accepted_socket(lambda: protocol, connection, **secure)
            writer = asyncio.StreamWriter(transport, protocol, reader, loop)  # Python 3.13 warns if it goes first
            await serve(reader, writer, source)
        except ValueError as violation:
            self._refusals.note(source=source, reason=str(violation))
        except (OSError, ssl.SSLError, TimeoutError) as error:
            what = str(error) or "it left in the middle"
            self._refusals.note(source=source, reason=f"no TLS: {what}" if secure else what)
        finally:
            if transport:
                transport.abort()
            self._leave(source)

    def _leave(self, source: str) -> None:
        self._open[source] -= 1
        if not self._open[source]:
            del self._open[source]

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


async def _begins_with_tls(connection: socket.socket) -> bool:
    """Look at a client's first byte without taking it. A client that stays silent does not use TLS. Raises OSError."""
    loop, readable, descriptor = asyncio.get_running_loop(), asyncio.Event(), connection.fileno()
    loop.add_reader(descriptor, readable.set)
    try:
        with suppress(TimeoutError):
            await asyncio.wait_for(readable.wait(), FIRST_BYTE_S)
    finally:
        loop.remove_reader(descriptor)
    with suppress(BlockingIOError):
        return connection.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT) == TLS_HANDSHAKE
    return False
