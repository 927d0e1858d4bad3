"""Makes gRPC calls from a chosen source address, through a local relay. gRPC itself has no setting for this."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from gale.core.text.host_port import split_host_port
from gale.errors import NoAnswerError
from gale.net.streams import write

CONNECT_S = 2.0
PIECE = 64 * 1024


@asynccontextmanager
async def connect_from(source: str, address: str) -> AsyncIterator[str]:
    """Connect from `source` to "HOST:PORT", and yield the name of a local socket that gRPC should use instead.

    The socket serves only one connection, so reconnecting needs a new one. Raises NoAnswerError.
    """
    host, port = split_host_port(address)
    try:
        async with asyncio.timeout(CONNECT_S):
            remote = await asyncio.open_connection(host, port, family=socket.AF_INET, local_addr=(source, 0))
    except (OSError, TimeoutError) as error:
        why = getattr(error, "strerror", None) or str(error) or "no answer in time"
        raise NoAnswerError(f"{address}: no connection from node.address {source}: {why}") from None
    tasks: set[asyncio.Task[None]] = set()

    def on_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if tasks:  # gRPC is reconnecting, but the remote connection is gone.
            writer.transport.abort()
            return
        for ends in ((reader, remote[1]), (remote[0], writer)):
            tasks.add(asyncio.create_task(copy_stream(*ends)))

    listener = socket.socket(socket.AF_UNIX)
    listener.bind("")  # The kernel picks an abstract name.
    name = bytes(listener.getsockname()).removeprefix(b"\0").decode()
    try:
        async with await asyncio.start_unix_server(on_connection, sock=listener):
            yield f"unix-abstract:{name}"
    finally:
        for task in tasks:
            task.cancel()
        remote[1].transport.abort()


async def copy_stream(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Copy data until either end closes, and then close the writer, which ends the other direction too."""
    with suppress(OSError):
        while piece := await reader.read(PIECE):
            write(writer, piece)
            await writer.drain()
    writer.close()
