"""Examines the container in which gale's image runs. gale/core/machine/container_options.py judges what is found."""

import errno
import os
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from gale.core.machine.container_options import BPF_FS, HOST_ROOT, NETWORK_SYSCTLS, Access, Folder
from gale.installed.installation import installation

_MOUNTS = Path("/proc/self/mountinfo")
_FIRST_PROCESS = Path("/proc/1")
_START_TIME_FIELD = 19  # This counts from the field after the process's name, in proc_pid_stat(5).
_UNIX_SOCKETS = Path("/proc/net/unix")
_HOST_SYSCTLS = Path(HOST_ROOT + NETWORK_SYSCTLS)
_ANY_SYSCTL = Path(NETWORK_SYSCTLS, "ipv4/conf/all/arp_ignore")


def writable_sysctl(path: Path) -> Path:
    """Return the path through which this process can change a network setting in /proc/sys."""
    if installation().is_image and _HOST_SYSCTLS.is_dir():
        return Path(f"{HOST_ROOT}{path}")
    return path


def has_just_started_gale_lb(within_s: float) -> bool:
    """Return whether this is a container of the image that runs gale-lb, and that is younger than `within_s`."""
    if not installation().is_image or b"gale-lb" not in (_FIRST_PROCESS / "cmdline").read_bytes().split(b"\0"):
        return False
    started_ticks = int((_FIRST_PROCESS / "stat").read_text().rpartition(")")[2].split()[_START_TIME_FIELD])
    return time.clock_gettime(time.CLOCK_BOOTTIME) - started_ticks / os.sysconf("SC_CLK_TCK") < within_s


def has_host_network() -> bool:
    """Return whether this network namespace is the host's.

    The kernel does not say so. But the engine itself listens on Unix sockets in the host's namespace, whereas one that
    was made for the container has none with a path.
    """
    return b" /" in _UNIX_SOCKETS.read_bytes()


def examine_folders(folders: Sequence[Path]) -> list[Folder]:
    """Examine these folders, and the two of the kernel that gale-lb always needs."""
    mounts = parse_mounts(_MOUNTS.read_text(errors="replace"))
    return [
        *(Folder(str(folder), _storage_access(folder, mounts)) for folder in folders),
        Folder(BPF_FS, _pin_access(mounts)),
        Folder(NETWORK_SYSCTLS, _sysctl_access(), HOST_ROOT),
    ]


def parse_mounts(mountinfo: str) -> dict[Path, str]:
    """Return the type of file system at each mount point."""
    lines = (line.partition(" - ") for line in mountinfo.splitlines())
    return {Path(mount.split()[4].replace("\\040", " ")): source.split()[0] for mount, _, source in lines}


def _mount_point(path: Path, mounts: dict[Path, str]) -> Path:
    return next((folder for folder in (path, *path.parents) if folder in mounts), Path("/"))


def _storage_access(folder: Path, mounts: dict[Path, str]) -> Access:
    point = _mount_point(folder.resolve(), mounts)
    return Access.NOT_MOUNTED if point == Path("/") else _try_writing(folder)


def _pin_access(mounts: dict[Path, str]) -> Access:
    own = Path(BPF_FS, "gale")
    point = _mount_point(own, mounts)
    if not point.is_relative_to(BPF_FS):
        return Access.NOT_MOUNTED
    return _try_writing(own) if mounts[point] == "bpf" else Access.NOT_BPF_FS


def _try_writing(folder: Path) -> Access:
    """Make and remove a folder in this one, or in its closest existing parent. AppArmor refuses only a real attempt."""
    existing = next(path for path in (folder, *folder.parents) if os.path.exists(path))
    try:
        os.rmdir(tempfile.mkdtemp(dir=existing))
    except PermissionError:
        return Access.DENIED if existing.stat().st_uid == os.geteuid() else Access.OTHER_OWNER
    except OSError as error:  # Other errors, such as a full disk, are reported by the code that meets them.
        return Access.READ_ONLY if error.errno == errno.EROFS else Access.WRITABLE
    return Access.WRITABLE


def _sysctl_access() -> Access:
    try:
        os.close(os.open(writable_sysctl(_ANY_SYSCTL), os.O_WRONLY))
    except OSError as error:
        if error.errno == errno.ENOENT or not _HOST_SYSCTLS.is_dir():
            return Access.NOT_MOUNTED
        return Access.READ_ONLY if error.errno == errno.EROFS else Access.DENIED
    return Access.WRITABLE
