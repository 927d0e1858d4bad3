"""Encodes, sends and receives snapshots of the state in pieces, so that none of it blocks the event loop.

Snapshots replaces the library's serializer, and its camel-case methods are those that the library calls. A received
snapshot replaces the current one only after it has been read and checked as a whole.
"""

from collections.abc import Iterator
from functools import partial
from typing import Protocol

import structlog
from pysyncobj.config import SERIALIZER_STATE

from gale.core.conditions import Condition
from gale.core.state.cluster_state import ClusterState
from gale.raft.disk import Disk, DiskError
from gale.raft.journal_format import Entry
from gale.runtime.conditions import ConditionTracker

log = structlog.get_logger()

SNAPSHOT = "snapshot"
DAMAGED = "snapshot.damaged"
REPLACED = "snapshot.replaced"
PART_BYTES = 32 * 1024

Part = tuple[bytes, bool, bool]  # the content, whether it is the first part, and whether it is the (empty) last one
NOT_WRITTEN = Condition(
    "disk", event="no snapshot was written to the disk; the log grows until one is", log_changes=False
)


class Reader(Protocol):
    """A Reader decodes one snapshot piece by piece. Both methods raise ValueError."""

    def feed(self, piece: bytes) -> None: ...
    def finish(self) -> tuple[ClusterState, Entry, Entry]: ...


class SnapshotCodec(Protocol):
    """A SnapshotCodec encodes a state with the two newest entries that it has applied, `before_last` and `last`."""

    def encode_snapshot(self, state: ClusterState, before_last: Entry, last: Entry) -> Iterator[bytes]: ...
    def snapshot_reader(self) -> Reader: ...


class SnapshotOwner(Protocol):
    """A SnapshotOwner is the replica whose state is saved."""

    @property
    def state(self) -> ClusterState: ...
    @property
    def applied_index(self) -> int: ...
    def accepts_snapshot(self, state: ClusterState) -> bool:
        """Return whether the leader's state, which is ahead of this replica's, may replace it."""


class Snapshots:
    """Snapshots manages the snapshot on the disk, and the one that is being written or received."""

    def __init__(self, disk: Disk, codec: SnapshotCodec, owner: SnapshotOwner) -> None:
        self._disk = disk
        self._codec = codec
        self._owner = owner
        self._content = b""
        self._id = 0
        self._outgoing: Iterator[bool] | None = None
        self._incoming: Reader | None = None
        self._pieces: list[bytes] = []  # of the snapshot that is being written or received
        self._sent: dict[object, int] = {}  # the bytes sent so far in each transmission to a peer
        self.loaded: tuple[ClusterState, Entry, Entry] | None = None  # the content of the last snapshot that was read
        self.failure = ""  # why the last attempt to write a snapshot failed
        self._conditions = ConditionTracker()

    def load(self) -> None:
        """Read the snapshot on the disk, if there is one. Raises ValueError if it is damaged."""
        content = self._disk.read(SNAPSHOT)
        if content is not None:
            reader = self._codec.snapshot_reader()
            reader.feed(content)
            self.loaded = reader.finish()
            self._content = content

    def put_aside(self, name: str = DAMAGED) -> None:
        """Continue without a snapshot, and keep its file under another name for later analysis."""
        self._disk.writes.submit(partial(self._disk.rename, SNAPSHOT, name))
        self._outgoing = self._incoming = self.loaded = None
        self._pieces = []
        self._adopt()

    def install(self, pieces: list[bytes], loaded: tuple[ClusterState, Entry, Entry]) -> None:
        """Replace the snapshot by one that encodes `loaded`. Raises DiskError."""
        self._outgoing = self._incoming = None
        self._disk.writes.submit(partial(self._disk.replace, SNAPSHOT, b"".join(pieces)))
        self._pieces, self.loaded = pieces, loaded
        self._adopt()

    # Called by the library to write a snapshot.

    def serialize(self, data: tuple[object, Entry, Entry, object], id: int) -> None:
        """Start to write a snapshot. Of `data`, only the last applied entry and the one before it are used."""
        if self._outgoing is None:
            _, last, before_last, _ = data
            self._incoming = None  # This drops an interrupted transmission. A live one is sent again.
            self._id = id
            self._pieces = []
            self._outgoing = self._writing(self._codec.encode_snapshot(self._owner.state, before_last, last))

    def _writing(self, pieces: Iterator[bytes]) -> Iterator[bool]:
        """Yield after each piece, and then until the file is on the disk. The log goes on even if that fails."""
        for piece in pieces:
            self._pieces.append(piece)
            yield True
        content, results = b"".join(self._pieces), list[DiskError | None]()

        def write() -> None:
            try:
                self._disk.replace(SNAPSHOT, content, marks_unhealthy=False)
                results.append(None)
            except DiskError as error:
                results.append(error)

        self._disk.writes.submit(write, optional=True)
        while not results:
            yield True
        if results[0]:
            raise results[0]

    @property
    def is_writing(self) -> bool:
        return self._outgoing is not None

    def checkSerializing(self) -> tuple[int, int | None]:
        """Encode the next piece. States are immutable, so all pieces belong to the state at the beginning."""
        if self._outgoing is None:
            return SERIALIZER_STATE.NOT_SERIALIZING, None
        try:
            if next(self._outgoing, False):
                return SERIALIZER_STATE.SERIALIZING, self._id
        except DiskError as error:
            self._conditions.report(NOT_WRITTEN.because(str(error)))  # The library tries again at every tick.
            self.failure = error.summary
            self._outgoing = None
            return SERIALIZER_STATE.FAILED, self._id
        self._outgoing = None
        self._adopt()
        return SERIALIZER_STATE.SUCCESS, self._id

    # Called by the library to send it.

    def getTransmissionData(self, transmissionID: object) -> Part | None:
        """Return the next part for a peer, or None if there is no snapshot."""
        if not self._content:
            return None
        offset = self._sent.get(transmissionID, 0)
        data = self._content[offset : offset + PART_BYTES]
        if data:
            self._sent[transmissionID] = offset + len(data)
        else:
            self._sent.pop(transmissionID, None)
        return data, offset == 0, not data

    def cancelTransmisstion(self, id: object) -> None:
        self._sent.pop(id, None)

    # Called by the library when parts arrive.

    def setTransmissionData(self, data: Part | None) -> bool:
        """Take one part. Return True when the snapshot is complete and in `loaded`. Raises DiskError."""
        if data is None:
            return False
        content, first, last = data
        if first:
            self._incoming = self._codec.snapshot_reader()
            self._outgoing = None
            self._pieces = []
        if self._incoming is None:
            return False
        reader, self._incoming = self._incoming, None
        try:
            if content:
                reader.feed(content)
                self._pieces.append(content)
            if not last:
                self._incoming = reader
                return False
            loaded = reader.finish()
        except ValueError as error:
            log.error("discarded a damaged snapshot from the leader; another one will be requested", reason=str(error))
            return False
        if loaded[2][1] <= self._owner.applied_index or not self._owner.accepts_snapshot(loaded[0]):
            return False
        self.install(self._pieces, loaded)
        return True

    def _adopt(self) -> None:
        """Use the new snapshot from now on. Transmissions of the previous one start again."""
        self._content = b"".join(self._pieces)
        self._pieces = []
        self._sent = {}
        self.failure = ""
        self._conditions.clear(NOT_WRITTEN)
