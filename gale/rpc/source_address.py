"""Calls by gRPC from a chosen source address. gRPC itself has no setting for it."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from gale.errors import NoAnswerError

CONNECT_S = 2.0
PIECE = 64 * 1024


@asynccontextmanager
async def connect_from(source: str, address: str) -> AsyncIterator[str]:
    """Connect to `address`, "HOST:PORT", and give gRPC a local socket in its place. Raises NoAnswerError.

    It serves one connection, so a second call needs another socket.
    """
    host, _, port = address.rpartition(":")
    try:
        async with asyncio.timeout(CONNECT_S):
            there = await asyncio.open_connection(host, int(port), family=socket.AF_INET, local_addr=(source, 0))
    except (OSError, TimeoutError) as error:
        why = getattr(error, "strerror", None) or str(error) or "no answer in time"
        raise NoAnswerError(f"{address}: no connection from node.address {source}: {why}") from None
    tasks: set[asyncio.Task[None]] = set()

    def joined(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if tasks:  # gRPC calls again, and what it had is gone
            writer.transport.abort()
            return
        for read, write in ((reader, there[1]), (there[0], writer)):
            tasks.add(asyncio.create_task(copy_stream(read, write)))

    listener = socket.socket(socket.AF_UNIX)
    listener.bind("")  # the kernel finds a name
    name = bytes(listener.getsockname()).removeprefix(b"\0").decode()
    try:
        async with await asyncio.start_unix_server(joined, sock=listener):
            yield f"unix-abstract:{name}"
    finally:
        for task in tasks:
            task.cancel()
        there[1].transport.abort()


async def copy_stream(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Until either end closes, which ends both ways."""
    with suppress(OSError):
        while piece := await reader.read(PIECE):
            writer.write(piece)
            await writer.drain()
    writer.close()
