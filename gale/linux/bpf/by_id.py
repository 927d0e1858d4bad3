"""Opens BPF programs and maps by their IDs.

The kernel only allows that with CAP_SYS_ADMIN. Without it, gale searches for the ID among the objects that it has
pinned.
"""

import glob
import os
import struct
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

from gale.linux.bpf.syscall import MAP_GET_FD_BY_ID, PROG_GET_FD_BY_ID, ProgramInfo, bpf, map_info, pinned, program_info

BPF_FS = Path("/sys/fs/bpf")
OWN = BPF_FS / "gale"
PROGRAMS = "programs"
"""Programs are pinned in a folder with this name, beside the maps that they use."""


def folder_name(interface: str) -> str:
    """Return the folder name for an interface in this thread's network namespace. Names there cannot have dots."""
    name = interface.replace("%", "%25").replace(".", "%2e")
    return f"{name}-{os.stat('/proc/thread-self/ns/net').st_ino}"


def find_pins(folder: Path, pattern: str) -> Iterator[Path]:
    """Yield the paths that match. Unlike `Path.glob`, this skips folders that another process removes meanwhile."""
    return (folder / name for name in glob.iglob(pattern, root_dir=folder))


def program_by_id(number: int) -> int:
    """Open a loaded program. Raises OSError, which is a PermissionError if it may not be opened."""
    return _by_id(PROG_GET_FD_BY_ID, number, f"*/*/{PROGRAMS}/*", lambda descriptor: program_info(descriptor).id)


def map_by_id(number: int) -> int:
    """Open a map. Raises OSError, which is a PermissionError if it may not be opened."""
    return _by_id(MAP_GET_FD_BY_ID, number, "*/*/*", lambda descriptor: map_info(descriptor).id)


def program_info_by_id(number: int) -> ProgramInfo | None:
    """Describe a program, or return None if it may not be opened. Raises OSError if it does not exist."""
    try:
        descriptor = program_by_id(number)
    except PermissionError:
        return None
    try:
        return program_info(descriptor)
    finally:
        os.close(descriptor)


def program_name(number: int) -> str:
    """Return a program's name, or an empty string if it may not be opened. Raises OSError if it does not exist."""
    info = program_info_by_id(number)
    return info.name if info else ""


def _by_id(command: int, number: int, pattern: str, identify: Callable[[int], int]) -> int:
    with suppress(PermissionError):
        return bpf(command, struct.pack("=I", number))[0]
    for path in find_pins(OWN, pattern):
        if path.is_dir():
            continue
        descriptor = -1
        with suppress(OSError):  # It may have been unpinned, or belong to another user.
            descriptor = pinned(str(path))
            if identify(descriptor) == number:
                return descriptor
        if descriptor >= 0:
            os.close(descriptor)
    raise PermissionError(f"ID {number} cannot be opened without CAP_SYS_ADMIN, and is not pinned below {OWN}")
