"""Wraps the bpf(2) system call, which creates, pins and describes programs and maps."""

import ctypes
import errno
import os
import platform
import struct
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any

from gale.errors import HostError
from gale.linux.bpf.btf import describe
from gale.linux.bpf.functions import Function

_NUMBERS = {"x86_64": 321, "aarch64": 280}
_MACHINE = platform.machine() + ("" if struct.calcsize("P") == 8 else " with a 32-bit Python")
"""The 32-bit Raspberry Pi OS may boot a 64-bit kernel, but its programs have other system call numbers."""
_LIBC = ctypes.CDLL(None, use_errno=True)
_ATTRIBUTE_SIZE = 128

# linux/bpf.h, enum bpf_cmd
MAP_CREATE = 0
MAP_LOOKUP_ELEM = 1
MAP_UPDATE_ELEM = 2
MAP_DELETE_ELEM = 3
MAP_GET_NEXT_KEY = 4
PROG_LOAD = 5
OBJ_PIN = 6
OBJ_GET = 7
PROG_ATTACH = 8
PROG_DETACH = 9
PROG_TEST_RUN = 10
PROG_GET_FD_BY_ID = 13
MAP_GET_FD_BY_ID = 14
OBJ_GET_INFO_BY_FD = 15
PROG_QUERY = 16
RAW_TRACEPOINT_OPEN = 17
BTF_LOAD = 18
MAP_LOOKUP_BATCH = 24
MAP_LOOKUP_AND_DELETE_BATCH = 25
MAP_UPDATE_BATCH = 26
PROG_BIND_MAP = 35

IN_USER_NAMESPACE = (
    "this is an unprivileged container (a user namespace), where CAP_BPF and CAP_PERFMON do not count and the"
    " kernel loads no programs: run gale-lb on the host, in a virtual machine or in a privileged container"
)
_ALL_USERS = ["0", "0", "4294967295"]  # This is the uid_map outside any user namespace.
_MAP_TYPE_ARRAY = 2
_MAP_INFO = struct.Struct("=6I16s")
"""This is the start of struct bpf_map_info: type, id, key size, value size, max_entries, flags and name."""
_PROG_INFO = struct.Struct("=II8s2I3Q2IQ16s")
"""This is the start of struct bpf_prog_info: type, id, some unused fields, nr_map_ids, map_ids and name."""
_NEW_MAP = struct.Struct("=7I16s")
"""MAP_CREATE takes the type, key size, value size, max_entries, flags, inner map, NUMA node and name."""
_NEW_PROGRAM = struct.Struct("=2I2Q2IQ2I16s")
"""PROG_LOAD takes the type, the count and address of the instructions, the licence, the level, size and address of the
log, the kernel version, flags and the name.
"""
_FUNCTIONS = struct.Struct("=4IQI")
"""These fields follow: interface, attach type, BTF, and the size, address and count of struct bpf_func_info."""
_PROGRAM_TYPES = {"xdp": 6, "tc": 3, "route": 12, "tracepoint": 17}
_INSTRUCTION_SIZE = 8
_LICENCE = ctypes.create_string_buffer(b"GPL")
"""The kernel offers many of its helper functions only to GPL programs (bpf/LICENSE.GPL-2.0)."""
_INTERRUPTIONS_MAX = 4
_NAME_MAX = 15
_OBJECT = struct.Struct("=Q2I")
"""OBJ_PIN and OBJ_GET take a path, a file descriptor and flags."""
_MAPS_MAX = 128
"""gale asks for at most this many map IDs of a program."""


@lru_cache(maxsize=256)
def buffer_type(size: int) -> Any:
    """Return the ctypes class for a buffer of this size. ctypes would build it anew after each garbage collection."""
    return ctypes.c_char * size


def bpf(command: int, attribute: bytes) -> tuple[int, bytes]:
    """Call bpf(2), and return its result and the attribute as the kernel has left it. Raises OSError."""
    result, code, updated = try_bpf(command, attribute)
    if code:
        raise OSError(code, os.strerror(code))
    return result, updated


def try_bpf(command: int, attribute: bytes) -> tuple[int, int, bytes]:
    """Call bpf(2), and return its result, the errno or 0, and the attribute, which some failed calls also fill in."""
    if _MACHINE not in _NUMBERS:
        raise HostError(f"processor {_MACHINE}: gale supports bpf(2) only on {' and '.join(_NUMBERS)}, with 64 bits")
    buffer = buffer_type(_ATTRIBUTE_SIZE)()
    buffer.raw = attribute
    result = _LIBC.syscall(_NUMBERS[_MACHINE], command, buffer, _ATTRIBUTE_SIZE)
    return result, ctypes.get_errno() if result < 0 else 0, buffer.raw


def has_user_namespace(process: Path = Path("/proc/self")) -> bool:
    users = process / "uid_map"
    return users.exists() and users.read_text().split() != _ALL_USERS


def require_bpf() -> None:
    """Raise HostError unless this process may use BPF. To find out, it creates the smallest possible map."""
    try:
        descriptor, _ = bpf(MAP_CREATE, struct.pack("=4I", _MAP_TYPE_ARRAY, 4, 4, 1))
    except OSError as error:
        if error.errno == errno.EPERM:
            raise HostError(_why_not_permitted()) from error
        raise HostError(
            f"BPF does not work on this kernel ({error.strerror}): boot one that was built with CONFIG_BPF_SYSCALL"
        ) from error
    os.close(descriptor)


def _why_not_permitted() -> str:
    if has_user_namespace():
        return IN_USER_NAMESPACE
    if os.geteuid() == 0:
        return (
            "BPF is not permitted even for root: allow CAP_BPF, CAP_PERFMON and CAP_NET_ADMIN in this container or unit"
        )
    return "BPF is not permitted: run as root, or with CAP_BPF, CAP_PERFMON and CAP_NET_ADMIN"


@dataclass(frozen=True, slots=True)
class MapInfo:
    """MapInfo is the kernel's description of a map."""

    type: int
    id: int
    key_size: int
    value_size: int
    max_entries: int
    flags: int
    name: str
    """The kernel keeps at most 15 characters of it."""


@dataclass(frozen=True, slots=True)
class ProgramInfo:
    """ProgramInfo is the kernel's description of a program."""

    id: int
    name: str
    """The kernel keeps at most 15 characters of it."""
    maps: tuple[int, ...]
    """These are the IDs of the maps that the program uses or is bound to."""


def map_info(descriptor: int) -> MapInfo:
    kind, number, key, value, entries, flags, name = _MAP_INFO.unpack(object_info(descriptor, bytes(_MAP_INFO.size)))
    return MapInfo(kind, number, key, value, entries, flags, _text(name))


def program_info(descriptor: int) -> ProgramInfo:
    ids = (ctypes.c_uint32 * _MAPS_MAX)()
    asked = _PROG_INFO.pack(0, 0, b"", 0, 0, 0, 0, 0, 0, _MAPS_MAX, ctypes.addressof(ids), b"")
    _, number, *_, maps, _, name = _PROG_INFO.unpack(object_info(descriptor, asked))
    return ProgramInfo(number, _text(name), tuple(ids[: min(maps, _MAPS_MAX)]))


def create_map(name: str, kind: int, key_size: int, value_size: int, max_entries: int, flags: int = 0) -> int:
    """Create a map, and return its file descriptor. Raises OSError."""
    shape = kind, key_size, value_size, max_entries, flags
    return bpf(MAP_CREATE, _NEW_MAP.pack(*shape, 0, 0, _name(name)))[0]


def load_program(
    name: str,
    kind: str,
    instructions: bytes,
    log: "ctypes.Array[ctypes.c_char] | None" = None,
    functions: Sequence[Function] = (),
    tagged: bool = False,
) -> int:
    """Load a program of one of _PROGRAM_TYPES, and return its descriptor. The verifier fills `log`. Raises OSError."""
    code = ctypes.create_string_buffer(instructions, len(instructions))
    where = ctypes.addressof(code), ctypes.addressof(_LICENCE)
    log_fields = (1, len(log), ctypes.addressof(log)) if log else (0, 0, 0)
    count = len(instructions) // _INSTRUCTION_SIZE
    attribute = _NEW_PROGRAM.pack(_PROGRAM_TYPES[kind], count, *where, *log_fields, 0, 0, _name(name))
    with ExitStack() as stack:
        if functions:
            description = describe(name, kind, functions, tagged)
            btf, infos = (ctypes.create_string_buffer(data, len(data)) for data in description)
            types, _ = bpf(BTF_LOAD, struct.pack("=2QI", ctypes.addressof(btf), 0, len(btf)))
            stack.callback(os.close, types)
            attribute += _FUNCTIONS.pack(0, 0, types, 8, ctypes.addressof(infos), len(functions) + 1)
        for _ in range(_INTERRUPTIONS_MAX):
            with suppress(BlockingIOError):  # A signal has interrupted the verifier.
                return bpf(PROG_LOAD, attribute)[0]
        return bpf(PROG_LOAD, attribute)[0]


def open_tracepoint(name: str, program: int) -> int:
    """Attach a program to a raw tracepoint, until the returned descriptor is closed. Raises OSError."""
    text = ctypes.create_string_buffer(name.encode())
    return bpf(RAW_TRACEPOINT_OPEN, struct.pack("=QI", ctypes.addressof(text), program))[0]


def pin(descriptor: int, path: str) -> None:
    """Give a map or program a name in a BPF file system. Raises OSError, such as FileExistsError."""
    text = ctypes.create_string_buffer(path.encode())
    bpf(OBJ_PIN, _OBJECT.pack(ctypes.addressof(text), descriptor, 0))


def pinned(path: str) -> int:
    """Open the object that is pinned at this path. Raises OSError, such as FileNotFoundError."""
    text = ctypes.create_string_buffer(path.encode())
    return bpf(OBJ_GET, _OBJECT.pack(ctypes.addressof(text), 0, 0))[0]


def bind_map(program: int, descriptor: int) -> None:
    """Bind a map to a program that does not use it. It then lives as long, and is listed with the program's maps."""
    bpf(PROG_BIND_MAP, struct.pack("=3I", program, descriptor, 0))


def object_info(descriptor: int, asked: bytes) -> bytes:
    """Return the start of the description of a map or program. `asked` gives its length and its input fields."""
    info = ctypes.create_string_buffer(asked, len(asked))
    bpf(OBJ_GET_INFO_BY_FD, struct.pack("=IIQ", descriptor, len(info), ctypes.addressof(info)))
    return info.raw


def _name(name: str) -> bytes:
    """Shorten a name to the 15 characters that the kernel keeps."""
    return name.encode()[:_NAME_MAX]


def _text(name: bytes) -> str:
    return name.split(b"\0", 1)[0].decode()
