"""Gives one replica access to its files, which lie in a directory that one process locks.

Written data is on the disk only after a sync. A whole file is replaced by writing NAME.new, syncing it and renaming it,
so that after a crash either the old or the new file is there.
"""

import asyncio
import fcntl
import os
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import cached_property
from pathlib import Path

from gale.errors import HostError
from gale.raft.write_queue import Work, WriteQueue
from gale.runtime.files import make_directory

LOCK = "lock"
DIRECTORY = "."


class DiskError(HostError):
    """A DiskError says that a write or a sync failed. Nothing that depends on it may be acknowledged."""


class Disk:
    """A Disk is the locked state directory of one replica.

    Offsets and sizes are in bytes, and methods raise DiskError. The constructor raises HostError if the directory
    cannot be used, or if another process has locked it. The methods block, so a running replica calls them through
    `writes`.
    """

    failure = ""  # the last error that made the disk unhealthy

    def __init__(self, directory: Path) -> None:
        self.path = directory
        self._thread = ThreadPoolExecutor(1, "raft-disk")
        self._files: dict[str, int] = {}
        self._failing: set[str] = set()
        # After a failed sync Linux reports the error once, and then treats the unwritten pages as clean. A second sync
        # would succeed without writing them. So all methods fail until the process is restarted.
        self._sync_failed = False
        try:
            make_directory(directory)
        except OSError as error:
            raise HostError(f"{directory}: cannot hold the log: {error.strerror}") from error
        try:
            with self._translating_errors(LOCK):
                self._files[DIRECTORY] = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
                self._files[LOCK] = os.open(directory / LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
                fcntl.flock(self._files[LOCK], fcntl.LOCK_EX | fcntl.LOCK_NB)
        except DiskError as error:
            self.close()
            if isinstance(error.__cause__, BlockingIOError):
                raise HostError(f"{directory}: in use by another process; is this load balancer running?") from error
            raise

    @cached_property
    def writes(self) -> WriteQueue:
        return WriteQueue(self._in_thread)

    def _in_thread(self, work: Work, ended: Work) -> Future[None]:
        loop, future = asyncio.get_running_loop(), self._thread.submit(work)
        future.add_done_callback(lambda _: loop.call_soon_threadsafe(ended))
        return future

    @property
    def healthy(self) -> bool:
        """Return False after a failed write until that file is written again, and forever after a failed sync."""
        return not self._failing and not self._sync_failed

    def read(self, name: str) -> bytes | None:
        """Return a file's content, or None if it is missing. Keep it open, and remove an unfinished replacement."""
        with self._translating_errors(name):
            self._temporary_path(name).unlink(missing_ok=True)
            try:
                self._files[name] = os.open(self.path / name, os.O_RDWR | os.O_CLOEXEC)
            except FileNotFoundError:
                return None
            with open(self._files[name], "rb", closefd=False) as file:
                return file.read()

    def exists(self, name: str) -> bool:
        """Return whether the file exists. Call `read` first."""
        return name in self._files

    def write(self, name: str, offset: int, content: bytes) -> None:
        with self._translating_errors(name):
            _write(self._files[name], offset, content)
            self._failing.discard(name)

    def truncate(self, name: str, size: int) -> None:
        with self._translating_errors(name):
            os.ftruncate(self._files[name], size)

    def sync(self, name: str) -> None:
        with self._translating_errors(name, fatal=True):
            os.fdatasync(self._files[name])

    def replace(self, name: str, content: bytes, marks_unhealthy: bool = True) -> None:
        """Replace a file as a whole. It is on the disk when this returns."""
        with self._translating_errors(name, marks_unhealthy=marks_unhealthy):
            try:
                self.start_replacement(name)
                self.append_to_replacement(name, content)
            except DiskError:
                self.abort_replacement(name)
                raise
            self._failing.discard(name)
        self.commit_replacement(name)

    def start_replacement(self, name: str) -> None:
        self.abort_replacement(name)
        with self._translating_errors(name, marks_unhealthy=False):
            flags = os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC
            self._files[f"{name}.new"] = os.open(self._temporary_path(name), flags, 0o600)

    def append_to_replacement(self, name: str, content: bytes) -> None:
        """Append to the replacement, and sync it."""
        descriptor = self._files[f"{name}.new"]
        with self._translating_errors(name, marks_unhealthy=False):
            _write(descriptor, os.lseek(descriptor, 0, os.SEEK_END), content)
            os.fdatasync(descriptor)

    def commit_replacement(self, name: str) -> None:
        """Put the replacement in the place of the file. It is on the disk when this returns."""
        with self._translating_errors(name):
            os.rename(self._temporary_path(name), self.path / name)
        old = self._files.pop(name, None)
        self._files[name] = self._files.pop(f"{name}.new")
        if old is not None:
            os.close(old)
        self.sync_directory()

    def abort_replacement(self, name: str) -> None:
        """Remove an unfinished replacement, if there is one."""
        descriptor = self._files.pop(f"{name}.new", None)
        if descriptor is not None:
            os.close(descriptor)
            with suppress(OSError):
                self._temporary_path(name).unlink(missing_ok=True)

    def rename(self, name: str, other: str) -> None:
        """Rename a file, if it exists. The new name is on the disk when this returns."""
        if not self.exists(name):
            return
        with self._translating_errors(name):
            os.rename(self.path / name, self.path / other)
        os.close(self._files.pop(name))
        self.sync_directory()

    def sync_directory(self) -> None:
        """Sync the directory, so that new and renamed files keep their names after a crash."""
        with self._translating_errors(DIRECTORY, fatal=True):
            os.fsync(self._files[DIRECTORY])

    def raise_if_sync_failed(self) -> None:
        """Raise if a sync has failed before."""
        if self._sync_failed:
            raise DiskError(f"{self.path}: a sync failed", remedy="repair the disk and start this load balancer again")

    def close(self) -> None:
        while self._files:
            os.close(self._files.popitem()[1])

    def _temporary_path(self, name: str) -> Path:
        return self.path / f"{name}.new"

    @contextmanager
    def _translating_errors(self, name: str, *, fatal: bool = False, marks_unhealthy: bool = True) -> Iterator[None]:
        """Turn system errors into DiskError.

        After a `fatal` error, no file can be trusted any more. `marks_unhealthy` says whether an error shows in
        `healthy`.
        """
        self.raise_if_sync_failed()
        try:
            yield
        except DiskError as error:
            if marks_unhealthy:
                self._failing.add(name)
                self.failure = str(error)
            raise
        except OSError as error:
            failure = DiskError(f"{self.path / name}: {error.strerror}", remedy="nothing is acknowledged meanwhile")
            if marks_unhealthy:
                self._failing.add(name)
                self.failure = str(failure)
            self._sync_failed = fatal
            raise failure from error


def _write(descriptor: int, offset: int, content: bytes) -> None:
    rest = memoryview(content)
    while rest:
        written = os.pwrite(descriptor, rest, offset)
        rest = rest[written:]
        offset += written
