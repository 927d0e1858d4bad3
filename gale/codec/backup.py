"""Writes and reads backup files, in steps that leave time for the event loop.

    magic and format version (8 bytes) | origin, a line of JSON | snapshot, compressed by zlib | SHA-256 of all before

The snapshot (snapshot.py) has the part of the state that gale/core/backup.py selects.
"""

import json
import zlib
from dataclasses import asdict
from hashlib import sha256

import gale
from gale.codec.memory import MemoryEstimate
from gale.codec.snapshot import SnapshotReader, encode_snapshot
from gale.core.backup import Backup, Origin, select_for_backup
from gale.core.state.cluster_state import ClusterState
from gale.core.steps import Steps
from gale.core.versions import parse_version
from gale.rpc.v1.state_pb2 import SnapshotRecord

FORMAT = 1
NAME = b"galebak"
HEAD_BYTES = len(NAME) + 1
CHECKSUM_BYTES = 32
PIECE_BYTES = 8 << 10
SNAPSHOT_MAX = 256 << 20  # bytes after decompression
STATE_MIB = 384  # This is enough for a million members of services.
ORIGIN_MAX = 64 << 10  # bytes
NO_ENTRY = (b"", 0, 0)


def pack_backup(state: ClusterState, origin: Origin) -> Steps[bytes]:
    """Return the content of a backup file."""
    content = bytearray(NAME + bytes([FORMAT]) + json.dumps(asdict(origin)).encode() + b"\n")
    compressor = zlib.compressobj()
    for piece in encode_snapshot((yield from select_for_backup(state)), NO_ENTRY, NO_ENTRY):
        content += compressor.compress(piece)
        yield
    content += compressor.flush()
    return bytes(content + sha256(content).digest())


def checked(content: bytes) -> tuple[Origin, bytes]:
    """Verify a file's header and checksum, and return its origin and its compressed snapshot.

    Raises ValueError, which says what is wrong with the file.
    """
    if not content.startswith(NAME) or len(content) < HEAD_BYTES:
        raise ValueError(
            f"it is {'not a backup of gale' if content else 'empty'}: use a file written by gale-ctl backup"
        )
    if (version := content[len(NAME)]) != FORMAT:
        remedy = "use the version that wrote it, or a newer one"
        raise ValueError(f"it has format {version}, and gale {gale.__version__} reads format {FORMAT}: {remedy}")
    if sha256(content[:-CHECKSUM_BYTES]).digest() != content[-CHECKSUM_BYTES:]:
        raise ValueError("it is damaged or incomplete, because its checksum is wrong: use another copy")
    line, _, snapshot = content[HEAD_BYTES:-CHECKSUM_BYTES].partition(b"\n")
    try:
        keys = json.loads(line[:ORIGIN_MAX])
        origin = Origin(
            int(keys["time_ms"]), ascii(keys["load_balancer"])[1:-1][:64], ascii(keys["version"])[1:-1][:32]
        )
    except (ValueError, TypeError, KeyError, OverflowError, RecursionError):
        origin = None
    if origin is None or not 0 <= origin.time_ms < 1 << 42:
        raise ValueError("its header does not say where and when it was made: use a file written by gale-ctl backup")
    return origin, snapshot


def unpack_backup(content: bytes, committed: bool = False) -> Steps[Backup]:
    """Read a backup file. Raises ValueError, which says what is wrong with it.

    A file that is `committed` to the log is exempt from STATE_MIB, because all versions must apply it alike.
    """
    origin, compressed = checked(content)
    if parse_version(origin.version) > parse_version(gale.__version__):  # This version would drop the newer keys.
        raise ValueError(f"gale {origin.version} made it, and this is gale {gale.__version__}: upgrade first")
    reader = SnapshotReader()
    try:
        if not committed:
            yield from _feed(SnapshotReader(MemoryEstimate(SnapshotRecord.DESCRIPTOR, STATE_MIB).add), compressed)
        yield from _feed(reader, compressed)
        state, _, _ = reader.finish()
        if not state.owners:
            raise ValueError("it has no configuration")
    except (ValueError, KeyError, zlib.error) as error:
        raise ValueError(
            f"its content is not a valid state ({error}): use a file written by gale-ctl backup"
        ) from error
    return Backup(origin, state)


def _feed(reader: SnapshotReader, compressed: bytes) -> Steps[None]:
    decompressor = zlib.decompressobj()
    size = 0
    for start in range(0, len(compressed), PIECE_BYTES):
        piece = decompressor.decompress(compressed[start : start + PIECE_BYTES], PIECE_BYTES)
        while piece:
            if (size := size + len(piece)) > SNAPSHOT_MAX:
                raise ValueError(f"it is larger than {SNAPSHOT_MAX >> 20} MiB")
            reader.feed(piece)
            yield
            piece = decompressor.decompress(decompressor.unconsumed_tail, PIECE_BYTES)
        if decompressor.eof:  # zlib would copy all that follows again for each piece.
            return
