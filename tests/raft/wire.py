"""Provides helpers for talking to the Raft port directly."""

import asyncio
import struct
from contextlib import suppress

from tests.support.timeouts import WAIT_S


def framed(body: bytes) -> bytes:
    return struct.pack(">I", len(body)) + body


async def closed(reader: asyncio.StreamReader) -> bytes:
    """Return all that arrives until the other side closes or resets the connection."""
    received = b""
    with suppress(ConnectionResetError):
        async with asyncio.timeout(WAIT_S):
            while more := await reader.read(65_536):
                received += more
    return received
