"""Reads users' files within limits, and writes secrets and state so that they survive a power cut."""

import errno
import os
import select
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

ENDS_WITHIN_S = 5.0
"""This limits the time for reading a file, because a pipe or a device may never end."""


class Owner(NamedTuple):
    uid: int
    gid: int


def read_bounded(path: Path, mebibytes: int = 1) -> bytes:
    """Return the content of a file. Raises OSError, also if the file is too large or does not end in time."""
    deadline, data = time.monotonic() + ENDS_WITHIN_S, bytearray()
    descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY)
    try:
        readable = select.poll()
        readable.register(descriptor, select.POLLIN)
        while len(data) <= mebibytes << 20:
            if not readable.poll(max(0, deadline - time.monotonic()) * 1_000):
                raise OSError(errno.ETIMEDOUT, f"reading it did not finish within {ENDS_WITHIN_S:g} s", str(path))
            if not (more := os.read(descriptor, 1 << 20)):
                return bytes(data)
            data += more
    finally:
        os.close(descriptor)
    raise OSError(errno.EFBIG, f"it is larger than {mebibytes} MiB", str(path))


def write_durably(
    path: Path, content: bytes, mode: int = 0o600, *, owner: Owner | None = None, replace: bool = True
) -> None:
    """Write a file atomically and sync it to the disk. Raises OSError.

    After a crash, the file has either its old or its new content. Once this has returned, it has the new content. If
    `replace` is False, an existing file raises FileExistsError.
    """
    descriptor, temporary = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
    try:
        with open(descriptor, "wb") as file:
            if owner:
                os.fchown(descriptor, *owner)
            os.fchmod(descriptor, mode)
            file.write(content)
            file.flush()
            os.fsync(descriptor)
        (os.replace if replace else os.link)(temporary, path)
    finally:
        Path(temporary).unlink(missing_ok=True)
    _sync_directory(path.parent)


def dated_name(purpose: str, time_ms: int) -> str:
    """Return the name of a backup that gale-lb makes itself. Such names sort by their time, which is in UTC."""
    return f"{purpose}-{time.strftime('%Y%m%dT%H%M%S', time.gmtime(time_ms // 1_000))}.{time_ms % 1_000:03}Z.backup"


def make_directory(path: Path, mode: int = 0o777) -> None:
    """Create a directory and its parents durably. Raises OSError.

    A file survives a power cut only if the entries of all directories above it do.
    """
    missing = [directory for directory in (path, *path.parents) if not directory.exists()]
    path.mkdir(mode, parents=True, exist_ok=True)
    for directory in missing:
        _sync_directory(directory.parent)


def _sync_directory(directory: Path) -> None:
    """Sync a directory, so that the names of its files survive a power cut."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
