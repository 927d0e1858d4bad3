"""Splits a change of the configuration into parts that fit into log entries, and stores past versions of lb.toml.

The file `loaded` in the state directory holds the last versions of lb.toml that gale-lb has loaded:

    file    magic and version (8 bytes), record, record, ...
    record  body's length (4 bytes, little-endian), body: a Change of proto/gale/v1/state.proto

The field `base` of a record has the revision at which that version was exported. The format needs no checksum, because
a version is used only if its digest is the one that the replicated log has.
"""

import struct
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Any

from google.protobuf.message import DecodeError

from gale.codec.fields import from_message, to_message
from gale.core.changes.file_edits import FileVersion
from gale.core.config.config_change import FILE, LISTS, Change, split_services
from gale.core.config.keys import require
from gale.core.config.shared_config import label
from gale.core.replication.log_limits import ENTRY_MAX
from gale.rpc.v1 import state_pb2 as pb

PART_BYTES = ENTRY_MAX - 2_048  # The rest is for the surrounding command, with its audit info.

LOADED_VERSION = 1
LOADED_FILES_MAX = 100  # gale keeps only a few, but every four zero bytes would read as another one.
LOADED_MAGIC = b"galeldd" + bytes([LOADED_VERSION])
LENGTH = struct.Struct("<I")


def parts(change: Change, limited: bool = True) -> Iterator[Change]:
    """Split a change into one or more parts that each fit into a log entry.

    With `limited`, raises InvalidKeyError for a single entry that is larger than a part.
    """
    lists: dict[str, Any] = dict.fromkeys(LISTS, ())
    capacity = PART_BYTES
    for name in LISTS:
        for entry in split_services(change.services) if name == "services" else getattr(change, name):
            if isinstance(entry, str):
                entry_label, size = entry, len(entry.encode())
            else:
                entry_label, size = label(entry), to_message(entry, getattr(pb, type(entry).__name__)).ByteSize()
            rule = f"comes to {size} bytes in the replicated log, where {PART_BYTES} fit: split it into smaller entries"
            require(size <= PART_BYTES or not limited, entry_label, None, rule)
            if size > capacity:
                yield replace(change, **lists)
                lists, capacity = dict.fromkeys(LISTS, ()), PART_BYTES
            lists[name] += (entry,)
            capacity -= size + 3
    yield replace(change, **lists)


def encode_loaded(versions: Iterable[FileVersion]) -> bytes:
    changes = (replace(Change.to(FILE, version.shared), base=version.exported) for version in versions)
    bodies = (to_message(change, pb.Change).SerializeToString(deterministic=True) for change in changes)
    return LOADED_MAGIC + b"".join(LENGTH.pack(len(body)) + body for body in bodies)


def decode_loaded(content: bytes) -> tuple[FileVersion, ...]:
    """Parse the file `loaded`. Raises ValueError for damage, and for another version of the format."""
    if not content.startswith(LOADED_MAGIC):
        raise ValueError(f"it does not have version {LOADED_VERSION} of the format")
    versions, start = list[FileVersion](), len(LOADED_MAGIC)
    try:
        while start < len(content):
            if len(versions) == LOADED_FILES_MAX:
                raise ValueError("it is damaged")
            (length,) = LENGTH.unpack_from(content, start)
            start += LENGTH.size + length
            if start > len(content):
                raise ValueError("it is cut off")
            change = from_message(Change, pb.Change.FromString(content[start - length : start]))
            versions.append(FileVersion(change.shared, change.base))
    except (struct.error, DecodeError) as error:
        raise ValueError("it is damaged") from error
    return tuple(versions)
