"""Runs a loaded BPF program on a packet without a network (BPF_PROG_TEST_RUN).

The kernel sends nothing, but maps and counters change as for a real packet.
"""

import ctypes
import struct
from dataclasses import dataclass

from gale.linux.bpf.syscall import PROG_TEST_RUN, bpf

_ATTRIBUTE = struct.Struct("=IIIIQQII24xI")
"""The start of union bpf_attr: prog_fd, retval, data_size_in, data_size_out, data_in, data_out, repeat, duration, and
flags behind what is not used."""

_ROOM_TO_GROW = 256


@dataclass(frozen=True, slots=True)
class ProgramRun:
    returned: int
    """XDP_* or TC_ACT_*."""
    packet: bytes
    """The packet after the last run."""
    duration_ns: int
    """Mean of one run."""


def run_program(program_fd: int, packet: bytes, repeat: int = 1, flags: int = 0) -> ProgramRun:
    """Run an XDP or TC program on a frame. Raises OSError: EINVAL for a frame shorter than 14 bytes.

    With `repeat`, each run gets the packet as the one before has left it. `flags`: BPF_F_TEST_* of linux/bpf.h.
    """
    data = ctypes.create_string_buffer(packet, len(packet))
    out = ctypes.create_string_buffer(len(packet) + _ROOM_TO_GROW)
    request = _ATTRIBUTE.pack(
        program_fd, 0, len(packet), len(out), ctypes.addressof(data), ctypes.addressof(out), repeat, 0, flags
    )
    _, answer = bpf(PROG_TEST_RUN, request)
    _, returned, _, size, _, _, _, duration_ns, _ = _ATTRIBUTE.unpack_from(answer)
    return ProgramRun(returned, out.raw[:size], duration_ns)
