"""Stores the connection log in numbered segment files, and deletes the oldest ones to stay within its size limit."""

import errno
import os
import re
import shutil
from pathlib import Path

from gale.core.flows.connection_log import MAGIC

SEGMENT_MAX = 4 << 20
SEGMENTS_MIN = 16
"""A small log has at least this many segments, so that deleting one loses only a small part of it."""
KEPT_FREE = 64 << 20
"""The log leaves this many bytes of its disk free, because the Raft log usually needs the same disk."""
_NAME = re.compile(r"([0-9]{10})\.log")


def segment_paths(directory: Path) -> dict[int, Path]:
    """Return the segments by their numbers, the oldest first. The very first segment of a log has the number 1."""
    names = sorted(os.listdir(directory)) if directory.exists() else []
    return {int(match[1]): directory / name for name in names if (match := _NAME.fullmatch(name))}


class SegmentWriter:
    """A SegmentWriter appends batches to the log. Its methods block, raise OSError, and belong to a single thread.

    It never continues a segment after a restart or an error, so a torn batch can only be at the end of one.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._descriptor: int | None = None
        self._size = 0  # of the current segment
        self._limit = 0  # The other segments were last trimmed for this limit.

    def append(self, batch: bytes, limit: int) -> None:
        """Write an encoded batch, and keep all segments together below `limit` bytes."""
        segment_max = min(SEGMENT_MAX, limit // SEGMENTS_MIN)
        try:
            if self._descriptor is None or self._size + len(batch) > segment_max or limit != self._limit:
                self._begin_segment(limit, room=max(segment_max, len(MAGIC) + len(batch)))
            self._write(batch)
        except OSError:
            self._abandon()
            raise

    def close(self) -> None:
        """Sync the current segment to the disk, and close it."""
        try:
            if self._descriptor is not None:
                os.fsync(self._descriptor)
        finally:
            self._abandon()

    def _abandon(self) -> None:
        descriptor, self._descriptor = self._descriptor, None
        if descriptor is not None:
            os.close(descriptor)

    def _begin_segment(self, limit: int, room: int) -> None:
        """Delete old segments until `room` more bytes fit into the limit, and open the next one."""
        self.close()
        self._directory.mkdir(0o700, exist_ok=True)
        paths = segment_paths(self._directory)
        sizes = {path: path.stat().st_size for path in paths.values()}
        total = sum(sizes.values())
        for path, size in sizes.items():
            if total + room <= limit:
                break
            path.unlink()
            total -= size
        if shutil.disk_usage(self._directory).free < KEPT_FREE + room:
            raise OSError(errno.ENOSPC, f"its disk has less than {(KEPT_FREE + room) >> 20} MiB free")
        path = self._directory / f"{max(paths, default=0) + 1:010}.log"
        self._descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        self._size, self._limit = 0, limit
        self._write(MAGIC)

    def _write(self, data: bytes) -> None:
        assert self._descriptor is not None
        if not os.fstat(self._descriptor).st_nlink:
            raise OSError(errno.ENOENT, "its current file was deleted")
        if os.write(self._descriptor, data) != len(data):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        self._size += len(data)
