"""Reads the BPF maps of a running gale-lb from outside, to see when a change has really reached the kernel."""

import ctypes
import os
import re
import socket
import struct
from contextlib import suppress
from pathlib import Path

from gale.linux.bpf.syscall import OBJ_GET_INFO_BY_FD, bpf

MAP_LOOKUP = 1
MAP_FD_BY_ID = 14
NODE_BYTES, ADDRESS_AT = 64, 56  # These are the size of struct node in bpf/abi.h and the offset of its IPv4 address.
NODES = 65_536
NAME_OFFSET = 24  # This is the offset of the 16-byte `name` in struct bpf_map_info.


class NodeTable:
    """A NodeTable is the map `nodes` of the gale-lb that runs as `pid`. It must be closed."""

    def __init__(self, pid: int) -> None:
        self._fd = map_of(pid, b"nodes")
        self._value = ctypes.create_string_buffer(NODE_BYTES)

    def address(self, number: int) -> str:
        """Return the address in a node's entry, or "0.0.0.0" if there is no such node."""
        key = ctypes.c_uint32(number)
        attribute = struct.pack("=IIQQQ", self._fd, 0, ctypes.addressof(key), ctypes.addressof(self._value), 0)
        bpf(MAP_LOOKUP, attribute)
        return socket.inet_ntoa(self._value.raw[ADDRESS_AT : ADDRESS_AT + 4])

    def number(self, address: str, most: int = NODES - 1) -> int | None:
        """Return the number of the node with this address, searching the first `most` entries."""
        return next((number for number in range(1, most + 1) if self.address(number) == address), None)

    def close(self) -> None:
        os.close(self._fd)


def map_bytes(pid: int) -> int:
    """Return the kernel memory of all BPF maps that a process holds."""
    return sum(_open_maps(pid).values())


def _open_maps(pid: int) -> dict[int, int]:
    """Return the size in bytes of each map that a process holds, by its id."""
    sizes = {}
    for entry in Path(f"/proc/{pid}/fdinfo").iterdir():
        with suppress(FileNotFoundError):
            fields = dict(re.findall(r"^(map_id|memlock):\s+(\d+)", entry.read_text(), re.MULTILINE))
            if "map_id" in fields:
                sizes[int(fields["map_id"])] = int(fields["memlock"])
    return sizes


def map_of(pid: int, name: bytes) -> int:
    """Open the newest map with this name that a process holds. A replaced map stays open for another minute."""
    for number in sorted(_open_maps(pid), reverse=True):
        with suppress(FileNotFoundError):
            descriptor, _ = bpf(MAP_FD_BY_ID, struct.pack("=I", number))
            info = ctypes.create_string_buffer(NAME_OFFSET + 16)
            bpf(OBJ_GET_INFO_BY_FD, struct.pack("=IIQ", descriptor, len(info), ctypes.addressof(info)))
            if info.raw[NAME_OFFSET:].split(b"\0", 1)[0] == name:
                return descriptor
            os.close(descriptor)
    raise LookupError(f"process {pid} holds no map {name.decode()}")
