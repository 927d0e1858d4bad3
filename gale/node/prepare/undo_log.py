"""Records the changes of gale-node in a file in /run, so that a later gale-node can revert them.

Each network namespace has its own file. A reboot reverts all changes, so a file from a previous boot is ignored.
"""

import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import msgspec

from gale.config.limits import limited_json
from gale.errors import HostError
from gale.linux.host.plan import HostChange
from gale.linux.netlink.namespace import cookie
from gale.node.prepare.plan import NodeChange
from gale.runtime.files import read_bounded, write_durably

RUN = Path("/run/gale-node")
_BOOT = Path("/proc/sys/kernel/random/boot_id")


class _File(msgspec.Struct):
    """_File is the JSON format of the undo log, which every release must be able to read."""

    boot: str
    changes: list[NodeChange]


class UndoFile:
    """An UndoFile reads and writes the file for the network namespace of the thread that creates it."""

    def __init__(self, folder: Path = RUN) -> None:
        self._path = folder / f"{cookie()}.json"

    def read(self) -> tuple[NodeChange, ...]:
        """Return the changes in the order in which they were made. Raises HostError if the file cannot be read."""
        try:
            file = msgspec.json.decode(limited_json(read_bounded(self._path, mebibytes=16)), type=_File)
        except FileNotFoundError:
            return ()
        except (OSError, msgspec.DecodeError) as error:
            raise HostError(f"{self._path}: the undo log cannot be read: {error}: remove the file") from error
        return tuple(file.changes) if file.boot == _boot() else ()

    def write(self, changes: tuple[NodeChange, ...]) -> None:
        """Replace the file atomically, so that it is complete even if this process is killed. Raises HostError."""
        try:
            if not changes:
                self._path.unlink(missing_ok=True)
                return
            self._path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
            write_durably(self._path, msgspec.json.encode(_File(_boot(), list(changes))), 0o644)
        except OSError as error:
            raise HostError(f"{self._path}: cannot be written: {error.strerror}") from error


class LockedUndoLog:
    """A LockedUndoLog is the undo log of the one gale-node that may change this machine. It caches the file.

    Creating it takes the lock for the life of the object, and raises HostError if another gale-node has it.
    """

    def __init__(self, file: UndoFile) -> None:
        self._file = file
        with ExitStack() as stack:
            stack.enter_context(exclusive_lock())
            self._changes = file.read()
            self._lock = stack.pop_all()

    def read(self) -> tuple[NodeChange, ...]:
        return self._changes

    def record(self, change: HostChange) -> None:
        if not isinstance(change, NodeChange):
            raise TypeError(f"gale-node has no record for {change!r}")
        self._write((*self._without(change), change))

    def forget(self, change: HostChange) -> None:
        self._write(self._without(change))

    def _without(self, change: HostChange) -> tuple[NodeChange, ...]:
        key = change.key
        return tuple(recorded for recorded in self._changes if recorded.key != key)

    def _write(self, changes: tuple[NodeChange, ...]) -> None:
        self._file.write(changes)
        self._changes = changes


@contextmanager
def exclusive_lock() -> Iterator[None]:
    """Ensure that no other gale-node changes this machine. The lock is an abstract Unix socket."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as lock:
        try:
            lock.bind("\0gale-node")
        except OSError as error:
            raise HostError("another gale-node prepares this machine: stop it first") from error
        yield


def _boot() -> str:
    return _BOOT.read_text().strip()
