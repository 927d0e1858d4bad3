"""Finds and unmounts the file systems inside a lab's directory, so that the directory can be removed."""

from pathlib import Path

from gale_lab.processes import run_command

MOUNTINFO = Path("/proc/self/mountinfo")


def unmount_below(directory: Path) -> None:
    """Unmount every file system at or below a directory, the most recent mount first."""
    for mount in reversed(mounts_below(directory, MOUNTINFO.read_text())):
        run_command(["umount", "--lazy", str(mount)])


def mounts_below(directory: Path, mountinfo: str) -> list[Path]:
    """Return the mount points at or below a directory, given the text of /proc/self/mountinfo."""
    mounts = [Path(line.split()[4].replace("\\040", " ")) for line in mountinfo.splitlines()]
    return [path for path in mounts if path.is_relative_to(directory)]
