"""Accepts TCP connections, with limits on their total number, their number per address, and the TLS handshake time.

Unauthenticated clients can reach the listener, so it refuses them as early as possible, and counts the refusals.
"""

import asyncio
import socket
import ssl
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from gale.runtime.log import Refusals

HANDSHAKE_S = 1.0
PAUSE_S = 0.1
TLS_HANDSHAKE = b"\x16"  # the first byte that a TLS client sends
FIRST_BYTE_S = 0.5

# This callback serves one connection, and gets the client's address. It may raise ValueError to refuse the client.
Serve = Callable[[asyncio.StreamReader, asyncio.StreamWriter, str], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class Bounds:
    """Bounds are the limits of one listener."""

    connections: int  # open connections in total
    per_source: int  # open connections from one address
    read_ahead: int  # bytes that are buffered for each connection


class LimitedListener:
    """A LimitedListener accepts connections on a socket, which it owns, and enforces its Bounds.

    `context` returns the TLS context for the next connection. `refuses` returns the reason to refuse an address, or an
    empty string to admit it. With `tls_optional`, clients may also connect without TLS.
    """

    def __init__(
        self,
        listener: socket.socket,
        bounds: Bounds,
        refusals: Refusals,
        context: Callable[[], ssl.SSLContext] | None = None,
        refuses: Callable[[str], str] = lambda source: "",
        tls_optional: bool = False,
        handshake_s: float | None = None,
    ) -> None:
        self._listener = listener
        self._listener.setblocking(False)
        self._bounds = bounds
        self._refusals = refusals
        self._context = context
        self._refuses = refuses
        self._tls_optional = tls_optional
        self._handshake_s = handshake_s
        self._open: dict[str, int] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def address(self) -> str:
        return str(self._listener.getsockname()[0])

    def open(self, serve: Serve) -> None:
        """Start accepting connections in the background, and pass each admitted one to `serve`."""
        self._spawn(self._accept(serve))

    def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        self._listener.close()

    async def _accept(self, serve: Serve) -> None:
        """Accept connections for ever, and close those that exceed a limit at once."""
        loop = asyncio.get_running_loop()
        while True:
            try:
                connection, (source, *_) = await loop.sock_accept(self._listener)
            except OSError as error:  # too many open files, or the peer has already gone
                self._refusals.note(source="listener", reason=f"cannot accept: {error.strerror}")
                await asyncio.sleep(PAUSE_S)
                continue
            open_from_source, bounds = self._open.get(source, 0), self._bounds
            reason = self._refuses(source)
            if not reason and (open_from_source >= bounds.per_source or sum(self._open.values()) >= bounds.connections):
                reason = "too many connections"
            if reason:
                self._refusals.note(source=source, reason=reason)
                connection.close()
            else:
                self._open[source] = open_from_source + 1
                self._spawn(self._admit(connection, source, serve))

    async def _admit(self, connection: socket.socket, source: str, serve: Serve) -> None:
        """Complete the TLS handshake if there is one, serve the connection, and count any failure as a refusal."""
        loop = asyncio.get_running_loop()
        reader = asyncio.StreamReader(limit=self._bounds.read_ahead)
        protocol = asyncio.StreamReaderProtocol(reader)
        transport: asyncio.Transport | None = None
        tls_options: dict[str, Any] = {}
        try:
            if self._context and (not self._tls_optional or await _begins_with_tls(connection)):
                tls_options = {"ssl": self._context(), "ssl_handshake_timeout": self._handshake_s or HANDSHAKE_S}
            transport, _ = await loop.connect_accepted_socket(lambda: protocol, connection, **tls_options)
            # Python 3.13 warns if the writer is collected before the transport closes.
            writer = asyncio.StreamWriter(transport, protocol, reader, loop)
            await serve(reader, writer, source)
        except ValueError as violation:
            self._refusals.note(source=source, reason=str(violation))
        except (OSError, ssl.SSLError, TimeoutError) as error:
            reason = str(error) or "the client disconnected early"
            self._refusals.note(source=source, reason=f"no TLS: {reason}" if tls_options else reason)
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
    """Peek at a client's first byte to see whether it starts TLS. A silent client does not. Raises OSError."""
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    descriptor = connection.fileno()
    loop.add_reader(descriptor, readable.set)
    try:
        with suppress(TimeoutError):
            await asyncio.wait_for(readable.wait(), FIRST_BYTE_S)
    finally:
        loop.remove_reader(descriptor)
    with suppress(BlockingIOError):
        return connection.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT) == TLS_HANDSHAKE
    return False
