"""Encodes the files `journal` and `meta`, and recovers their content after a crash.

    journal  header, record, record, ...
    header   magic and version (8 bytes), salt (4 bytes), CRC of the two
    record   salt (4 bytes), CRC of what follows, command's length, index, term, synced, command
    meta     magic and version (8 bytes), CRC of what follows, term, commit index, epoch, learner (1 byte), has voted
             (1 byte), vote (UTF-8)

Integers are little-endian. Lengths and CRC-32s have 4 bytes; indices, terms and offsets have 8.

A power cut can leave any part of the bytes after the last sync. They were never acknowledged, and are cut off. Damage
before the last sync is an error: cutting there would undo acknowledged entries. `synced` tells the two cases apart. It
is the offset up to which the file was on the disk when the record was written. If a whole record follows a bad one, and
its `synced` lies beyond the bad one, the disk has lost synced data.
"""

import struct
from dataclasses import dataclass
from pathlib import Path
from zlib import crc32

from gale.errors import HostError

Entry = tuple[bytes, int, int]  # command, index and term, in the library's order

JOURNAL_MAGIC = b"galejnl\x01"
META_MAGIC = b"galemet\x02"
# The salt is random for each file, so that no other data on the disk or in a command looks like a record.
SALT_BYTES = 4
HEADER = struct.Struct(f"<8s{SALT_BYTES}sI")
RECORD = struct.Struct(f"<{SALT_BYTES}sIIQQQ")
COVERED = struct.Struct("<IQQQ")
META = struct.Struct("<8sI")
META_COVERED = struct.Struct("<QQQ??")


@dataclass(frozen=True, slots=True)
class Recovered:
    """Recovered is the valid part of a journal."""

    salt: bytes
    entries: list[Entry]
    offsets: list[int]  # where each entry's record begins
    end: int  # where the valid part ends, which is the file's size if nothing is torn


@dataclass(frozen=True, slots=True)
class Meta:
    """Meta is the content of the file `meta`."""

    term: int = 0
    vote: str | None = None
    commit: int = 1
    learner: bool = True  # It receives the log but does not vote. Every new replica starts as a learner.
    epoch: int = 0  # the epoch of its last proposals


def damaged(file: Path, why: str) -> HostError:
    """Return the error for a damaged file, with instructions for the operator."""
    return HostError(
        f"{file}: {why}; stop this load balancer, move journal, meta and snapshot aside and start it again. It then"
        " copies the log from the others, and votes again afterwards. Keep the old files. If there is no other load"
        " balancer, restore a backup (docs/RECOVERY.md)"
    )


def header(salt: bytes) -> bytes:
    return HEADER.pack(JOURNAL_MAGIC, salt, crc32(JOURNAL_MAGIC + salt))


def record(salt: bytes, entry: Entry, synced: int) -> bytes:
    command, index, term = entry
    covered = COVERED.pack(len(command), index, term, synced) + command
    return salt + crc32(covered).to_bytes(4, "little") + covered


def sync_mark(salt: bytes, synced: int) -> bytes:
    """Return a record without an entry (index 0). One follows each sync, so that `synced` covers the last records."""
    return record(salt, (b"", 0, 0), synced)


def journal(salt: bytes, entries: list[Entry]) -> tuple[bytes, list[int]]:
    """Return a whole journal file, and the offset of each record.

    The file's last mark says that it is synced, so sync it before it gets its final name.
    """
    content, offsets = bytearray(header(salt)), []
    for entry in entries:
        offsets.append(len(content))
        content += record(salt, entry, 0)
    content += sync_mark(salt, len(content))
    return bytes(content), offsets


def recover(content: bytes, file: Path) -> Recovered:
    """Read a journal that is not empty. Raises HostError, which names `file`, if it is damaged."""
    salt = content[len(JOURNAL_MAGIC) : HEADER.size - 4]
    if content[: HEADER.size] != header(salt.ljust(SALT_BYTES)):
        raise damaged(file, "damaged at offset 0, or not a journal of this version")
    entries: list[Entry] = []
    offsets: list[int] = []
    offset = HEADER.size
    while whole := _read(content, offset, salt):
        entry, _, end = whole
        _, index, term = entry
        if index:
            if entries and (index != entries[-1][1] + 1 or term < entries[-1][2]):
                break
            entries.append(entry)
            offsets.append(offset)
        offset = end
    if _was_synced(content, offset, salt):
        raise damaged(file, f"damaged at offset {offset}")
    return Recovered(salt, entries, offsets, offset)


def _read(content: bytes, offset: int, salt: bytes) -> tuple[Entry, int, int] | None:
    """Return the entry at `offset`, its `synced` and the end of its record, or None if the record is not intact."""
    start = offset + RECORD.size
    if start > len(content):
        return None
    record_salt, crc, length, index, term, synced = RECORD.unpack_from(content, offset)
    end = start + length
    if record_salt != salt or end > len(content) or crc != crc32(memoryview(content)[offset + SALT_BYTES + 4 : end]):
        return None
    return (content[start:end], index, term), synced, end


def _was_synced(content: bytes, bad: int, salt: bytes) -> bool:
    """Return whether an intact record after the offset `bad` proves that the bytes there had been synced."""
    offset = content.find(salt, bad)
    while offset >= 0:
        whole = _read(content, offset, salt)
        if whole and whole[1] > bad:
            return True
        offset = content.find(salt, offset + 1)
    return False


def encode_meta(meta: Meta) -> bytes:
    numbers = META_COVERED.pack(meta.term, meta.commit, meta.epoch, meta.learner, meta.vote is not None)
    covered = numbers + (meta.vote or "").encode()
    return META.pack(META_MAGIC, crc32(covered)) + covered


def decode_meta(content: bytes, file: Path) -> Meta:
    """Read `meta`. Raises HostError, which names `file`, if it is damaged."""
    covered = content[META.size :]
    if content[: META.size] != META.pack(META_MAGIC, crc32(covered)) or len(covered) < META_COVERED.size:
        raise damaged(file, "damaged, or not of this version: this load balancer might vote twice")
    term, commit, epoch, learner, voted = META_COVERED.unpack_from(covered)
    return Meta(term, covered[META_COVERED.size :].decode() if voted else None, commit, learner, epoch)
