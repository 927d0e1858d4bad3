"""Finds the offsets of fields in the kernel's structs, from the type information (BTF) that the kernel publishes."""

import re
import struct
from functools import cache
from pathlib import Path

from gale.errors import HostError

KERNEL_TYPES = Path("/sys/kernel/btf/vmlinux")

# linux/btf.h
_HEADER = struct.Struct("=4x5I")  # its own length, then the offset and length of the types and of the names
_TYPE = struct.Struct("=3I")  # a struct's name, kind with count of members, and size; a member's name, type and offset
_STRUCT = 4


@cache
def field_offsets(*fields: str) -> tuple[int, ...]:
    """Return the offset in bytes of each field, which is given as "struct.member". Raises HostError or OSError."""
    data = KERNEL_TYPES.read_bytes()
    header, types_at, types_size, names_at, _ = _HEADER.unpack_from(data)
    types, names = data[header + types_at :][:types_size], data[header + names_at :]

    def offset(field: str) -> int:
        parent, member = (names.find(b"\0%s\0" % name.encode()) + 1 for name in field.split("."))
        # A search for the struct's name is much quicker than parsing the 100,000 types before it.
        for found in re.finditer(re.escape(struct.pack("=I", parent)), types):
            _, info, _ = _TYPE.unpack_from(types, found.start())
            if parent and member and found.start() % 4 == 0 and info >> 24 & 0x1F == _STRUCT:
                members = types[found.start() + _TYPE.size :][: _TYPE.size * (info & 0xFFFF)]
                for name, _, bits in _TYPE.iter_unpack(members):
                    if name == member:
                        return int(bits & 0xFFFFFF) // 8
        raise HostError(f"{KERNEL_TYPES} does not describe {field}")

    return tuple(map(offset, fields))
