"""Provides a TCP server that answers every request in the same way."""

import asyncio
from asyncio import all_tasks
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress

from tests.support.timeouts import eventually

ECHO, ENDLESS, DRIP = b"echo", b"endless", b"drip"
"""These pieces stand for the request, and for bytes without an end that come quickly or slowly."""


@asynccontextmanager
async def server(*pieces: bytes, closes: bool = True, requests: list[bytes] | None = None) -> AsyncIterator[int]:
    """Run a server that waits for a request, and then sends these pieces one by one. Yields its port.

    Each request is appended to `requests`.
    """

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError):
            request = await reader.read(4_096)
            if requests is not None:
                requests.append(request)
            for piece in pieces:
                while piece in (ENDLESS, DRIP):
                    writer.write(b"x" if piece is DRIP else b"x" * 10_000)
                    await writer.drain()
                    await asyncio.sleep(0.01 if piece is DRIP else 0)
                writer.write(request if piece is ECHO else piece)
                await asyncio.sleep(0.002)
            if not closes:
                await reader.read()

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as listener:
        yield listener.sockets[0].getsockname()[1]
        listener.close()
        await eventually(lambda: all(getattr(task.get_coro(), "__name__", "") != "answer" for task in all_tasks()))
