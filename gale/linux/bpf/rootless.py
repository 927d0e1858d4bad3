"""Lets BCC compile without the right to use BPF, so that any user can build a package, also in a container.

BCC creates every map in the kernel while it compiles, and writes the file descriptors into the instructions. gale uses
those numbers only to tell the maps apart. So a seccomp filter turns each bpf(2) call of the compiler's process into the
signal SIGSYS, whose handler answers with a new descriptor of /dev/null. No such call reaches the kernel's BPF
subsystem.

Containers have a filter of their own, which makes bpf(2) fail. Of all seccomp actions that let the process continue,
only the signal takes precedence over such an error.
"""

import ctypes
import os
import platform
import signal
import struct
from typing import NamedTuple


class _Architecture(NamedTuple):
    """An _Architecture has the numbers of two system calls, and the offset of a call's result in `ucontext_t`."""

    seccomp: int
    bpf: int
    result_offset: int


_ARCHITECTURES = {"x86_64": _Architecture(317, 321, 144), "aarch64": _Architecture(277, 280, 184)}

# These constants come from linux/prctl.h, linux/filter.h, linux/seccomp.h and signal.h.
_NO_NEW_PRIVILEGES = 38
_LOAD_WORD, _JUMP_IF_EQUAL, _RETURN = 0x20, 0x15, 0x06
_SET_FILTER = 1
_TRAP, _ALLOW = 0x00030000, 0x7FFF0000
_SA_SIGINFO = 4
_SIGACTION = struct.Struct("P128xi4xP")


def emulate_bpf_calls() -> None:
    """Answer all later bpf(2) calls of this thread. If the kernel refuses the filter, they stay real and need root."""
    if platform.machine() not in _ARCHITECTURES:
        return
    action = _SIGACTION.pack(ctypes.cast(_HANDLER, ctypes.c_void_p).value, _SA_SIGINFO, 0)
    if ctypes.CDLL(None).sigaction(signal.SIGSYS, action, None) == 0:
        filter_bpf_calls(_TRAP)


def filter_bpf_calls(action: int) -> None:
    """Install a seccomp filter that applies this action to bpf(2), and allows all other calls."""
    numbers = _ARCHITECTURES[platform.machine()]
    rules = [
        (_LOAD_WORD, 0, 0, 0),
        (_JUMP_IF_EQUAL, 0, 1, numbers.bpf),
        (_RETURN, 0, 0, action),
        (_RETURN, 0, 0, _ALLOW),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("=HBBI", *rule) for rule in rules))
    program = struct.pack("HP", len(rules), ctypes.addressof(code))
    libc = ctypes.CDLL(None)
    libc.prctl(_NO_NEW_PRIVILEGES, *map(ctypes.c_ulong, (1, 0, 0, 0)))
    libc.syscall(*map(ctypes.c_long, (numbers.seccomp, _SET_FILTER, 0)), program)


def _answer_call(_signal: int, _info: int, context: int) -> None:
    """Set the result of the trapped call. The signal arrives only within that call, so running Python here is safe."""
    result = ctypes.c_long.from_address(context + _ARCHITECTURES[platform.machine()].result_offset)
    try:
        result.value = os.open(os.devnull, os.O_RDONLY)
    except OSError as error:
        result.value = -(error.errno or 1)


_HANDLER = ctypes.CFUNCTYPE(None, ctypes.c_int, ctypes.c_void_p, ctypes.c_void_p)(_answer_call)
