"""Writes and reads snapshots of the state, as a stream of records that can be processed in pieces.

    stream  magic and version (8 bytes), record, record, ...
    record  body's length (4 bytes), CRC (4 bytes), body: a SnapshotRecord of proto/gale/v1/state.proto

Integers are little-endian. Each CRC-32 covers the length and the body, and continues the CRC of the record before it. A
record that was changed, removed or moved is therefore detected. The last record marks the end, so a truncated stream is
detected too.
"""

import struct
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from typing import TypeVar

from google.protobuf.message import DecodeError

from gale.codec import state as codec
from gale.codec.fields import to_message
from gale.core.state import cluster_state as s
from gale.core.state.legacy import can_downgrade
from gale.rpc.v1 import state_pb2 as pb

VERSION = 2
MAGIC = b"galesnp" + bytes([VERSION])
LENGTH, CRC = struct.Struct("<I"), struct.Struct("<I")
RECORD_MAX = 16 << 20  # The largest record is a node with the votes on all its members.
PIECE_BYTES = 32 * 1024
BATCH = 100  # nodes or transitions in a record

T = TypeVar("T")
Entry = tuple[bytes, int, int]
"""An Entry is an entry of the log: its command, index and term."""


def encode_snapshot(state: s.ClusterState, before_last: Entry, last: Entry) -> Iterator[bytes]:
    """Yield the snapshot in pieces of about 32 KiB, each of which is encoded on demand.

    `before_last` and `last` are the two newest entries that have been applied to the state.
    """
    crc, piece = zlib.crc32(MAGIC), bytearray(MAGIC)
    for record in _records(state, before_last, last):
        body = record.SerializeToString(deterministic=True)
        length = LENGTH.pack(len(body))
        crc = zlib.crc32(body, zlib.crc32(length, crc))
        piece += length + CRC.pack(crc) + body
        while len(piece) >= PIECE_BYTES:
            yield bytes(piece[:PIECE_BYTES])
            del piece[:PIECE_BYTES]
    if piece:
        yield bytes(piece)


def _records(state: s.ClusterState, before_last: Entry, last: Entry) -> Iterator[pb.SnapshotRecord]:
    """Yield the records of a snapshot, from its head to its end marker."""
    yield pb.SnapshotRecord(head=codec.encode_head(state, before_last, last))
    for _, load_balancer in sorted(state.load_balancers.items()):
        yield pb.SnapshotRecord(load_balancer=to_message(load_balancer, pb.LoadBalancer))
    # Older versions skip these records if they also have a kind that those versions know. Otherwise they refuse the
    # snapshot, which is intended when they could not continue from this state.
    known_kind = pb.Nodes() if can_downgrade(state) else None
    for part in codec.encode_configuration(state):
        yield pb.SnapshotRecord(configuration=part, nodes=known_kind)
    large = any(
        len(node.results) + len(node.ports) + len(node.slow_start) > BATCH // 4 for node in state.nodes.values()
    )
    for names in _batches(sorted(state.nodes), 1 if large else BATCH):
        yield pb.SnapshotRecord(nodes=pb.Nodes(nodes=[to_message(state.nodes[name], pb.Node) for name in names]))
    for name, table in sorted(state.tables.items()):
        yield pb.SnapshotRecord(table=codec.encode_table(name, table, state.failed.get(name, frozenset())))
    for number, shard in sorted(state.bans.shards.items()):
        yield pb.SnapshotRecord(bans=codec.encode_shard(number, shard))
    for piece in state.restoring:
        yield pb.SnapshotRecord(restore_part=piece, nodes=pb.Nodes())
    for records in _batches(state.admissions.values()):
        yield pb.SnapshotRecord(admissions=[to_message(record, pb.Admission) for record in records], nodes=pb.Nodes())
    for transitions in _batches(state.transitions):
        packed = pb.Transitions(transitions=[to_message(transition, pb.Transition) for transition in transitions])
        yield pb.SnapshotRecord(transitions=packed)
    yield pb.SnapshotRecord(end=pb.SnapshotEnd())


def _batches(items: Iterable[T], size: int = BATCH) -> Iterator[Sequence[T]]:
    rest = iter(items)
    while batch := list(islice(rest, size)):
        yield batch


class SnapshotReader:
    """A SnapshotReader reads a snapshot in pieces of any size.

    It raises ValueError for damage, and for another version of the format. With `inspect`, it passes each record to
    that function instead of decoding it.
    """

    def __init__(self, inspect: Callable[[bytes], None] | None = None) -> None:
        self._inspect = inspect
        self._pending = bytearray()
        self._begun = False
        self._ended = False
        self._crc = zlib.crc32(MAGIC)
        self._parts = codec.StateAssembler()

    def feed(self, piece: bytes) -> None:
        """Add the next piece, and decode all records that are complete."""
        self._pending += piece
        if not self._begun and len(self._pending) >= len(MAGIC):
            self._begin()
        start = 0
        try:
            while self._begun and (end := self._record_end(start)):
                self._take(start, end)
                start = end
        finally:
            del self._pending[:start]

    def finish(self) -> tuple[s.ClusterState, Entry, Entry]:
        """Return the state, and the two newest entries that were applied to it."""
        if not self._ended:
            raise ValueError("it is cut off")
        return self._parts.whole()

    def _begin(self) -> None:
        if self._pending[:7] != MAGIC[:7]:
            raise ValueError("it is not a snapshot")
        if self._pending[7] != VERSION:
            raise ValueError(f"it is of version {self._pending[7]}, this gale reads {VERSION}")
        del self._pending[: len(MAGIC)]
        self._begun = True

    def _record_end(self, start: int) -> int:
        """Return the offset at which the record at `start` ends, or 0 if it has not arrived completely."""
        if self._ended and len(self._pending) > start:
            raise ValueError("it has data after its end marker")
        if len(self._pending) - start < LENGTH.size + CRC.size:
            return 0
        (length,) = LENGTH.unpack_from(self._pending, start)
        if length > RECORD_MAX:
            raise ValueError(f"a record of {length} bytes exceeds the limit of {RECORD_MAX}")
        end = start + LENGTH.size + CRC.size + int(length)
        return end if end <= len(self._pending) else 0

    def _take(self, start: int, end: int) -> None:
        length, body = self._pending[start : start + 4], bytes(self._pending[start + 8 : end])
        crc = zlib.crc32(body, zlib.crc32(length, self._crc))
        if CRC.unpack_from(self._pending, start + 4)[0] != crc:
            raise ValueError("its checksum is wrong")
        (self._inspect or self._decode)(body)
        self._crc = crc

    def _decode(self, body: bytes) -> None:
        try:
            record = pb.SnapshotRecord.FromString(body)
        except DecodeError as error:
            raise ValueError("a record is malformed") from error
        if record.WhichOneof("kind") == "end":
            self._ended = True
        else:
            self._parts.take(record)
