"""Finds out whether the BPF file system, in which gale pins its programs and maps, is mounted or could be."""

import ctypes
import errno
import os
from pathlib import Path
from shlex import quote

from gale.errors import HostError

_BPF_FS_MAGIC = 0xCAFE4A11  # linux/magic.h
_FSOPEN = 430  # This system call has the same number on all processors.
_LIBC = ctypes.CDLL(None, use_errno=True)


def is_bpf_fs(path: Path) -> bool:
    """Return whether a BPF file system is mounted at this path. Raises HostError if the path does not exist."""
    buffer = ctypes.create_string_buffer(256)  # struct statfs begins with the type, which is a long.
    if _LIBC.statfs(str(path).encode(), buffer) < 0:
        raise HostError(f"{path}: {os.strerror(ctypes.get_errno())}: sysfs must be mounted, with BPF in the kernel")
    return ctypes.c_long.from_buffer(buffer).value & 0xFFFFFFFF == _BPF_FS_MAGIC


def why_unmountable(path: Path) -> str:
    """Return why this path has no BPF file system and cannot get one, or an empty string. This mounts nothing."""
    try:
        if is_bpf_fs(path):
            return ""
    except HostError as error:
        return str(error)
    descriptor = _LIBC.syscall(_FSOPEN, b"bpf", 0)  # This is the first step of a mount, and needs the same rights.
    if descriptor >= 0:
        os.close(descriptor)
        return ""
    code = ctypes.get_errno()
    if code == errno.ENODEV:
        return "this kernel lacks the BPF file system: boot one that was built with CONFIG_BPF_SYSCALL"
    remedy = f"run mount -t bpf bpf {quote(str(path))}"
    return f"{path}: no BPF file system, and none can be mounted ({os.strerror(code)}): {remedy}"
