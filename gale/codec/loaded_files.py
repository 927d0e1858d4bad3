"""The format of `loaded` in the state directory, which holds the last versions of lb.toml that gale-lb has loaded.

    file    magic and version (8 bytes), record, record, ...
    record  body's length (4 bytes, little-endian), body: a Change of proto/gale/v1/state.proto

The field `base` of a record has the revision at which that version was exported. The format needs no checksum, because
a version is used only if its digest is the one that the replicated log has.
"""

import struct
from collections.abc import Iterable
from dataclasses import replace

from google.protobuf.message import DecodeError

from gale.codec.fields import from_message, to_message
from gale.core.services.change import FILE, Change
from gale.core.services.file_edits import FileVersion
from gale.rpc.v1 import state_pb2 as pb

VERSION = 1
MAGIC = b"galeldd" + bytes([VERSION])
LENGTH = struct.Struct("<I")


def encode_loaded(versions: Iterable[FileVersion]) -> bytes:
    changes = (replace(Change.to(FILE, each.shared), base=each.exported) for each in versions)
    bodies = (to_message(change, pb.Change).SerializeToString(deterministic=True) for change in changes)
    return MAGIC + b"".join(LENGTH.pack(len(body)) + body for body in bodies)


def decode_loaded(content: bytes) -> tuple[FileVersion, ...]:
    """Raises ValueError for damage, and for another version of the format."""
    if not content.startswith(MAGIC):
        raise ValueError(f"it does not have version {VERSION} of the format")
    versions, start = [], len(MAGIC)
    try:
        while start < len(content):
            (length,) = LENGTH.unpack_from(content, start)
            start += LENGTH.size + length
            if start > len(content):
                raise ValueError("it is cut off")
            change = from_message(Change, pb.Change.FromString(content[start - length : start]))
            versions.append(FileVersion(change.shared, change.base))
    except (struct.error, DecodeError) as error:
        raise ValueError("it is damaged") from error
    return tuple(versions)
