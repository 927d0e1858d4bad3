"""Lets BCC compile without the right to use BPF, so that any user can build a package, also in a container.

BCC creates every map in the kernel while it compiles, and writes the file descriptors into the instructions. gale uses
those numbers only to tell the maps apart. So a seccomp filter hands each bpf(2) call of the compiler's process to a
thread, which answers with a new descriptor of /dev/null. No such call reaches the kernel's BPF subsystem.
"""

import ctypes
import fcntl
import os
import platform
import struct
import threading
from contextlib import suppress

_SYSCALLS = {"x86_64": (317, 321), "aarch64": (277, 280)}
"""These are the numbers of seccomp(2) and bpf(2)."""

# These constants come from linux/prctl.h, linux/filter.h and linux/seccomp.h.
_NO_NEW_PRIVILEGES = 38
_LOAD_WORD, _JUMP_IF_EQUAL, _RETURN = 0x20, 0x15, 0x06
_SET_FILTER, _NEW_LISTENER = 1, 8
_NOTIFY, _ALLOW = 0x7FC00000, 0x7FFF0000
_RECEIVE, _SEND = 0xC0502100, 0xC0182101
_NOTIFICATION = struct.Struct("=Q72x")
_RESPONSE = struct.Struct("=Qq8x")


def emulate_bpf_calls() -> None:
    """Answer all later bpf(2) calls of this thread. If the kernel refuses the filter, they stay real and need root."""
    if platform.machine() not in _SYSCALLS:
        return
    seccomp, bpf = _SYSCALLS[platform.machine()]
    rules = [(_LOAD_WORD, 0, 0, 0), (_JUMP_IF_EQUAL, 0, 1, bpf), (_RETURN, 0, 0, _NOTIFY), (_RETURN, 0, 0, _ALLOW)]
    code = ctypes.create_string_buffer(b"".join(struct.pack("=HBBI", *rule) for rule in rules))
    program = struct.pack("HP", len(rules), ctypes.addressof(code))
    libc = ctypes.CDLL(None)
    libc.prctl(_NO_NEW_PRIVILEGES, *map(ctypes.c_ulong, (1, 0, 0, 0)))
    listener = libc.syscall(*map(ctypes.c_long, (seccomp, _SET_FILTER, _NEW_LISTENER)), program)
    if listener >= 0:
        threading.Thread(target=_answer_calls, args=(listener,), daemon=True).start()


def _answer_calls(listener: int) -> None:
    """Answer until the process ends. After an error the listener is closed, so that calls fail and do not hang."""
    try:
        while True:
            with suppress(InterruptedError, FileNotFoundError):  # A signal has interrupted one of the two threads.
                notification = bytearray(_NOTIFICATION.size)
                fcntl.ioctl(listener, _RECEIVE, notification)
                (call,) = _NOTIFICATION.unpack(notification)
                fcntl.ioctl(listener, _SEND, _RESPONSE.pack(call, os.open(os.devnull, os.O_RDONLY)))
    finally:
        os.close(listener)
