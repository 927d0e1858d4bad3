"""A TCP listener with limits: connections in all and from one address, and the time for a TLS handshake.

Strangers can reach it, so it refuses them as early as possible, and counts the refusals.
"""

import asyncio
import socket
import ssl
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from typing import Any

from gale.log import Refusals

HANDSHAKE_S = 1.0
PAUSE_S = 0.1

# Serves a connection from an address. It may raise ValueError to refuse the peer.
Serve = Callable[[asyncio.StreamReader, asyncio.StreamWriter, str], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class Bounds:
    connections: int
    per_source: int  # connections from one address
    read_ahead: int  # buffered bytes of a connection


class LimitedListener:
    """Owns the `listener` socket. `context` returns the TLS context for the next connection. `refuses` returns why an
    address is refused; empty if it is not."""

    def __init__(
        self,
        listener: socket.socket,
        bounds: Bounds,
        refusals: Refusals,
        context: Callable[[], ssl.SSLContext] | None = None,
        refuses: Callable[[str], str] = lambda source: "",
    ) -> None:
        self._listener = listener
        self._listener.setblocking(False)
        self._bounds = bounds
        self._refusals = refusals
        self._context = context
        self._refuses = refuses
        self._open: dict[str, int] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def address(self) -> str:
        return str(self._listener.getsockname()[0])

    @property
    def secure(self) -> bool:
        return self._context is not None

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
            if self._context:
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
