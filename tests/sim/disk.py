"""Simulates gale.raft.disk.Disk in memory, including what a crash leaves of unsynced data."""

import asyncio
import errno
import os
import random
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path

from gale.raft.disk import Disk, DiskError
from tests.sim.loop import Died

SECTOR = 512
SYNC_S = 0.000_3


class File:
    """A File has the content that the page cache shows, and the content that would survive a power cut."""

    def __init__(self) -> None:
        self.cached = bytearray()
        self.durable = bytearray()
        # offset and content of each write; None truncates the file there
        self.unsynced: list[tuple[int, bytes | None]] = []

    def write(self, offset: int, content: bytes) -> None:
        _put(self.cached, offset, content)
        self.unsynced.append((offset, content))

    def truncate(self, size: int) -> None:
        del self.cached[size:]
        self.unsynced.append((size, None))

    def sync(self) -> None:
        for offset, content in self.unsynced:
            if content is None:
                del self.durable[offset:]
            else:
                _put(self.durable, offset, content)
        self.unsynced.clear()

    def cut_power(self, rng: random.Random) -> None:
        """Give each unsynced sector a random fate: written, zeroed, garbled or not written."""
        for offset, content in self.unsynced:
            if content is None:
                if rng.random() < 0.5:
                    del self.durable[offset:]
                continue
            for start in range(offset // SECTOR * SECTOR, offset + len(content), SECTOR):
                begin, end = max(start, offset), min(start + SECTOR, offset + len(content))
                written = content[begin - offset : end - offset]
                fate = rng.choice(("there", "there", "zero", "garbled", "absent"))
                # A sector that is overwritten with itself stays intact.
                if fate == "absent" or self.durable[begin:end] == written:
                    continue
                _put(
                    self.durable,
                    begin,
                    {"zero": bytes(end - begin), "garbled": rng.randbytes(end - begin)}.get(fate, written),
                )
        self.unsynced.clear()
        self.cached = bytearray(self.durable)


class Drive:
    """A Drive is a machine's disk, which outlives its processes.

    Unsynced data survives a kill. After a power cut, each unsynced sector is written, zeroed, garbled or missing, and
    only the first few unsynced creations and renames of files remain. These attributes inject faults:

      slow_s   Until `slow_until_s`, a sync takes up to this long.
      frozen   No write of a running replica begins.
      full     A write of new data fails after half of it.
      breaks   The next sync fails, and the kernel forgets the unsynced data.
    """

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.slow_s = SYNC_S
        self.slow_until_s = 0.0
        self.longest_s = 0.0  # the longest that syncs may have blocked one turn so far, which is a few of the slowest
        self.full = self.breaks = self.frozen = False
        self.dies_in: int | None = None  # The process dies after so many more system calls.
        self.names: dict[str, File] = {}
        self.spend: Callable[[float], None] = lambda seconds: None
        self.now_s: Callable[[], float] = lambda: 0.0
        self._durable: dict[str, File] = {}
        self._unsynced: list[tuple[str, str | None, File]] = []  # the old name, and the new name or None for an unlink

    def draw_sync_s(self) -> float:
        slow_s = self.slow_s if self.now_s() < self.slow_until_s else SYNC_S
        self.longest_s = max(self.longest_s, 4 * slow_s)
        return self.rng.uniform(slow_s / 4, slow_s)

    def file(self, name: str) -> File | None:
        return self.names.get(name)

    def create(self, name: str) -> File:
        self.names[name] = file = File()
        self._unsynced.append((name, name, file))
        return file

    def rename(self, old: str, new: str) -> None:
        _refuse_if(old not in self.names, errno.ENOENT)
        self.names[new] = file = self.names.pop(old)
        self._unsynced.append((old, new, file))

    def unlink(self, name: str) -> None:
        if file := self.names.pop(name, None):
            self._unsynced.append((name, None, file))

    def sync_directory(self) -> None:
        self._keep(len(self._unsynced))

    def cut_power(self) -> None:
        self._keep(self.rng.randint(0, len(self._unsynced)))
        self._unsynced.clear()
        self.names = dict(self._durable)
        for name in sorted(self.names):
            self.names[name].cut_power(self.rng)

    def wipe(self) -> None:
        self.names.clear()
        self._durable.clear()
        self._unsynced.clear()

    def snapshot(self) -> dict[str, bytes]:
        """Return the content of all files, as a snapshot of a virtual machine's disk would have it."""
        return {name: bytes(file.cached) for name, file in self.names.items()}

    def roll_back(self, snapshot: dict[str, bytes]) -> None:
        self.wipe()
        for name, content in snapshot.items():
            file = self.create(name)
            file.write(0, content)
            file.sync()
        self.sync_directory()

    def damage(self, name: str) -> bool:
        """Flip one bit of a file, both on the disk and in the page cache."""
        file = self.names.get(name)
        if file is None or not file.durable:
            return False
        offset = self.rng.randrange(len(file.durable))
        for content in (file.durable, file.cached):
            if offset < len(content):
                content[offset] ^= 0x10
        return True

    def _keep(self, count: int) -> None:
        for old, new, file in self._unsynced[:count]:
            self._durable.pop(old, None)
            if new is not None:
                self._durable[new] = file
        del self._unsynced[:count]


class SimDisk(Disk):
    """A SimDisk is a Disk on a simulated drive. It keeps the real class's bookkeeping of failures."""

    def __init__(self, drive: Drive, where: str) -> None:
        self.path = Path(where)
        self._drive = drive
        self._failing: set[str] = set()
        self._sync_failed = False
        self._gone = False
        self._syncs_s: list[float] | None = None  # the durations of the syncs in the current batch

    def _in_thread(self, work: Callable[[], None], ended: Callable[[], None]) -> Future[None]:
        """Let a batch take effect after the time of one sync, and end after that of its further ones."""
        loop, future = asyncio.get_running_loop(), Future[None]()

        def run() -> None:
            if self._drive.frozen:
                loop.call_later(0.05, run)
                return
            self._syncs_s, failure = [], None
            try:
                work()
            except DiskError as error:
                failure = error
            loop.call_later(sum(self._syncs_s[1:]), end, failure)
            self._syncs_s = None

        def end(failure: DiskError | None) -> None:
            if failure:
                future.set_exception(failure)
            else:
                future.set_result(None)
            ended()

        loop.call_later(self._drive.draw_sync_s(), run)
        return future

    @property
    def sync_failed(self) -> bool:
        """Return whether a sync has failed in this process."""
        return self._sync_failed

    def cut_off(self) -> None:
        """Note that the process has ended, so that its cleanup code can have no effect."""
        self._gone = True

    def read(self, name: str) -> bytes | None:
        self._call()
        self._drive.unlink(f"{name}.new")
        file = self._drive.file(name)
        return bytes(file.cached) if file else None

    def exists(self, name: str) -> bool:
        return name in self._drive.names

    def write(self, name: str, offset: int, content: bytes) -> None:
        self._call()
        with self._translating_errors(name):
            self._write(name, offset, content)
            self._failing.discard(name)

    def truncate(self, name: str, size: int) -> None:
        self._call()
        with self._translating_errors(name):
            self._file(name).truncate(size)

    def sync(self, name: str) -> None:
        self._call()
        with self._translating_errors(name, fatal=True):
            self._sync(name)

    def start_replacement(self, name: str) -> None:
        self.abort_replacement(name)
        self._call()
        with self._translating_errors(name, marks_unhealthy=False):
            _refuse_if(self._drive.full, errno.ENOSPC)
            self._drive.create(f"{name}.new")

    def append_to_replacement(self, name: str, content: bytes) -> None:
        aside = f"{name}.new"
        with self._translating_errors(name, marks_unhealthy=False):
            self._call()
            self._write(aside, len(self._file(aside).cached), content)
            self._call()
            self._sync(aside)

    def commit_replacement(self, name: str) -> None:
        self._call()
        with self._translating_errors(name):
            self._drive.rename(f"{name}.new", name)
        self.sync_directory()

    def abort_replacement(self, name: str) -> None:
        if not self._gone:
            with suppress(DiskError):
                self._drive.unlink(f"{name}.new")

    def rename(self, name: str, other: str) -> None:
        if not self.exists(name):
            return
        self._call()
        with self._translating_errors(name):
            self._drive.rename(name, other)
        self.sync_directory()

    def sync_directory(self) -> None:
        self._call()
        if self._syncs_s is not None:
            self._syncs_s.append(self._drive.draw_sync_s())
        self._drive.sync_directory()

    def close(self) -> None:
        self.cut_off()

    def _call(self) -> None:
        """Count one system call. The process may die right before it."""
        if self._gone:
            raise Died
        if self._drive.dies_in is not None:
            self._drive.dies_in -= 1
            if self._drive.dies_in <= 0:
                self._drive.dies_in = None
                raise Died

    def _write(self, name: str, offset: int, content: bytes) -> None:
        if self._drive.full:
            self._file(name).write(offset, content[: len(content) // 2])
            _refuse_if(True, errno.ENOSPC)
        self._file(name).write(offset, bytes(content))

    def _sync(self, name: str) -> None:
        drive, file = self._drive, self._file(name)
        (drive.spend if self._syncs_s is None else self._syncs_s.append)(drive.draw_sync_s())
        if drive.breaks:
            drive.breaks = False
            file.unsynced.clear()
            _refuse_if(True, errno.EIO)
        file.sync()

    def _file(self, name: str) -> File:
        file = self._drive.file(name)
        if file is None:
            raise DiskError(f"{self.path / name}: no such file")
        return file


def _put(content: bytearray, offset: int, part: bytes) -> None:
    content.extend(bytes(max(0, offset - len(content))))
    content[offset : offset + len(part)] = part


def _refuse_if(condition: bool, number: int) -> None:
    if condition:
        raise OSError(number, os.strerror(number))
