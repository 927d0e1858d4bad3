"""Builds tiny programs that relay packets to a TC program: one from a route, and two while that program moves.

The kernel cannot move a program in one step, and does not let it appear twice in TCX. So one relay takes the program's
old place, and another one is then attached in the new place. Both jump to the program, but the old relay stops doing so
on a processor once the new relay has run there. Every packet therefore passes the program exactly once.
"""

import os
import struct
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cache
from pathlib import Path
from typing import NamedTuple

from gale.linux.bpf.bpf_map import BpfMap
from gale.linux.bpf.c_types import Layout
from gale.linux.bpf.syscall import create_map, load_program, pin

_NAME = "gale_relay"

# linux/bpf.h
_PROGRAM_ARRAY, _PERCPU_ARRAY = 3, 6
_MAP_LOOKUP_ELEM, _TAIL_CALL, _STORE_BYTES, _REDIRECT, _CHANGE_HEAD = 1, 12, 9, 23, 43
_MOVE, _MOVE_NUMBER, _ADD_NUMBER, _LOAD_WIDE = 0xBF, 0xB7, 0x07, 0x18
_LOAD_WORD, _STORE_NUMBER, _JUMP_IF_EQUAL, _JUMP_UNLESS_EQUAL, _CALL, _EXIT = 0x61, 0x62, 0x15, 0x55, 0x85, 0x95
_STORE_HALF, _SKB_PROTOCOL = 0x6B, 16
_IS_MAP = 1
_NEXT_PROGRAM = -1

_TARGET = Layout(_NAME, _PROGRAM_ARRAY, 4, 4, 1, 0, "unsigned int", "unsigned int")


class Relays(NamedTuple):
    """Relays holds the file descriptors of the programs for the old and the new place."""

    old: int
    new: int


@contextmanager
def relays_to(descriptor: int, pin_path: Path | None) -> Iterator[Relays]:
    """Load the relays for a program. After the block they pass every packet on. Raises OSError or DataplaneError.

    The kernel empties a map of programs when nobody holds it. With `pin_path`, that map is pinned during the block, so
    that the relays keep working if this process is killed.
    """
    with ExitStack() as stack:
        target = BpfMap(create_map(_NAME, _PROGRAM_ARRAY, 4, 4, 1), _TARGET)
        stack.callback(target.close)
        target.update(0, struct.pack("=I", descriptor))
        if pin_path:
            pin_path.parent.mkdir(exist_ok=True)
            pin(target.fd, str(pin_path))
            stack.callback(pin_path.unlink, missing_ok=True)
        has_moved = create_map(_NAME, _PERCPU_ARRAY, 4, 4, 1)
        stack.callback(os.close, has_moved)
        loaded = []
        for is_new in (False, True):
            loaded.append(load_program(_NAME, "tc", _relay(target.fd, has_moved, is_new)))
            stack.callback(os.close, loaded[-1])
        yield Relays(*loaded)


def _relay(target: int, has_moved: int, is_new: bool) -> bytes:
    """Assemble a relay. `target` is the map with the program, and `has_moved` has one flag for each processor."""
    jump = [
        _instruction(_MOVE, 1, 6),
        *_load_map(2, target),
        _instruction(_MOVE_NUMBER, 3),
        _instruction(_CALL, number=_TAIL_CALL),
    ]
    if is_new:
        use_flag = [_instruction(_STORE_NUMBER, 0, number=1)]
    else:
        use_flag = [_instruction(_LOAD_WORD, 0, 0), _instruction(_JUMP_UNLESS_EQUAL, 0, offset=len(jump))]
    find_flag = [
        _instruction(_MOVE, 6, 1),
        _instruction(_STORE_NUMBER, 10, offset=-4),
        _instruction(_MOVE, 2, 10),
        _instruction(_ADD_NUMBER, 2, number=-4),
        *_load_map(1, has_moved),
        _instruction(_CALL, number=_MAP_LOOKUP_ELEM),
        _instruction(_JUMP_IF_EQUAL, 0, offset=len(use_flag) + len(jump)),
    ]
    pass_on = [_instruction(_MOVE_NUMBER, 0, number=_NEXT_PROGRAM), _instruction(_EXIT)]
    return b"".join([*find_flag, *use_flag, *jump, *pass_on])


@cache
def route_to_loopback() -> int:
    """Load a program for a route, which makes each packet arrive on lo in a frame for another host. Raises OSError.

    TC sees such a frame, and the kernel drops it if no program takes it.
    """

    def call(helper: int, numbers: dict[int, int]) -> list[bytes]:
        arguments = (_instruction(_MOVE_NUMBER, register, number=number) for register, number in numbers.items())
        return [_instruction(_MOVE, 1, 6), *arguments, _instruction(_CALL, number=helper)]

    code = [
        _instruction(_MOVE, 6, 1),
        *call(_CHANGE_HEAD, {2: 14, 3: 0}),
        *(_instruction(_STORE_NUMBER, 10, offset=offset, number=0x02020202) for offset in (-16, -12, -8)),
        _instruction(_LOAD_WORD, 2, 6, _SKB_PROTOCOL),
        _instruction(_STORE_HALF, 10, 2, -4),
        _instruction(_MOVE, 3, 10),
        _instruction(_ADD_NUMBER, 3, number=-16),
        *call(_STORE_BYTES, {2: 0, 4: 14, 5: 0}),
        *call(_REDIRECT, {1: 1, 2: 1}),  # These are the index of lo and BPF_F_INGRESS.
        _instruction(_EXIT),
    ]
    return load_program("gale_transit", "route", b"".join(code))


def _load_map(register: int, descriptor: int) -> list[bytes]:
    return [_instruction(_LOAD_WIDE, register, _IS_MAP, number=descriptor), _instruction(0)]


def _instruction(code: int, destination: int = 0, source: int = 0, offset: int = 0, number: int = 0) -> bytes:
    return struct.pack("<BBhi", code, source << 4 | destination, offset, number)
