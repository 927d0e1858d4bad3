"""Runs a loaded BPF program on a packet without a network (BPF_PROG_TEST_RUN).

Maps and counters change as they would for a real packet. The kernel does not send the packet, but copies that the
program makes of it go out on lo.
"""

import ctypes
import signal
import struct
from dataclasses import dataclass

from gale.linux.bpf.syscall import PROG_TEST_RUN, bpf, buffer_type

_ATTRIBUTE = struct.Struct("=IIIIQQII24xI")
"""This is the start of union bpf_attr: prog_fd, retval, data_size_in, data_size_out, data_in, data_out, repeat,
duration, some unused fields, and flags.
"""

_ROOM_TO_GROW = 1500
"""A node's SYN/ACK can become a segment with a client's first bytes (bpf/splice/splice_node.c)."""

_HANDLED_SIGNALS = signal.SIGCHLD, signal.SIGHUP, signal.SIGINT, signal.SIGTERM


@dataclass(frozen=True, slots=True)
class ProgramRun:
    """A ProgramRun is the outcome of running a program on one packet."""

    returned: int
    """This is the program's return value: one of XDP_* or TC_ACT_*."""
    packet: bytes
    """This is the packet after the last run."""
    duration_ns: int
    """This is the mean duration of one run."""


def run_program(program_fd: int, packet: bytes, repeat: int = 1, flags: int = 0) -> ProgramRun:
    """Run an XDP or TC program on a frame. Raises OSError, with EINVAL for a frame shorter than 14 bytes.

    With `repeat`, each run gets the packet as the previous run has left it. `flags` are BPF_F_TEST_* of linux/bpf.h.
    """
    data = buffer_type(len(packet)).from_buffer_copy(packet)
    out = buffer_type(len(packet) + _ROOM_TO_GROW)()
    request = _ATTRIBUTE.pack(
        program_fd, 0, len(packet), len(out), ctypes.addressof(data), ctypes.addressof(out), repeat, 0, flags
    )
    _, updated = _run_uninterrupted(request) if repeat > 1 else bpf(PROG_TEST_RUN, request)
    _, returned, _, size, _, _, _, duration_ns, _ = _ATTRIBUTE.unpack_from(updated)
    return ProgramRun(returned, out.raw[:size], duration_ns)


def _run_uninterrupted(request: bytes) -> tuple[int, bytes]:
    """Hold signals back, because one would end the call between two runs, and the packet would be lost.

    Calling again is no remedy, since the earlier runs have already changed the maps.
    """
    before = signal.pthread_sigmask(signal.SIG_BLOCK, _HANDLED_SIGNALS)
    try:
        return bpf(PROG_TEST_RUN, request)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
