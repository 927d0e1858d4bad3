"""Reads the kernel's tick counter (jiffies), which the packet path uses as its clock."""

import struct
import time
from functools import cache

from gale.errors import DataplaneError
from gale.linux.bpf.syscall import load_program
from gale.linux.bpf.test_run import run_program

_INSTRUCTION = struct.Struct("=BBhi")
_CALL, _EXIT, _JIFFIES64 = 0x85, 0x95, 118
_CODE = _INSTRUCTION.pack(_CALL, 0, 0, _JIFFIES64) + _INSTRUCTION.pack(_EXIT, 0, 0, 0)
_CLOCK_MONOTONIC_COARSE = 6  # linux/time.h; the time module has no name for it


def per_second() -> int:
    """Return the number of ticks per second. One tick is the resolution of the kernel's coarse clock."""
    return round(1 / time.clock_getres(_CLOCK_MONOTONIC_COARSE))


def ticks(seconds: float) -> int:
    return round(seconds * per_second())


def now() -> int:
    """Return the low 32 bits of the kernel's counter. Raises DataplaneError.

    User space can only get the counter from a BPF program, so this runs one with two instructions.
    """
    try:
        return run_program(_program(), bytes(64)).returned
    except OSError as error:
        raise DataplaneError(f"the kernel's tick counter cannot be read: {error.strerror}") from error


@cache
def _program() -> int:
    """Return the program's file descriptor. It stays open, because gale-lb reads the counter every second."""
    return load_program("jiffies", "xdp", _CODE)
