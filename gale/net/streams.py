"""Writes to TCP streams whose peer may have gone."""

import asyncio
import errno
import os


def write(writer: asyncio.StreamWriter, data: bytes) -> None:
    """Write to a stream, or raise OSError if its connection has ended. uvloop itself would raise RuntimeError."""
    if writer.is_closing():
        raise OSError(errno.ECONNRESET, os.strerror(errno.ECONNRESET))
    writer.write(data)
