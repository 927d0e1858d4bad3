"""Small disks for a lab: one that can be full, and one whose power can be cut."""

import errno
import fcntl
import os
import shutil
import struct
import tempfile
import time
from pathlib import Path

from gale.errors import LabError
from gale.lab.mounts import unmount_below
from gale.lab.processes import run_command

FS_IOC_SHUTDOWN = 0x8004587D
WITHOUT_FLUSH = 2
IMAGE_BYTES = 32 << 20
RELEASED_WITHIN_S = 5.0
POLL_S = 0.02


def move_to_tmpfs(directory: Path, kilobytes: int) -> None:
    """Move what is in a directory to a disk of that size that is mounted there. Nothing may have it open."""
    _move_onto(directory, ["-t", "tmpfs", "-o", f"size={kilobytes}k,mode=755", "gale-lab"])


def move_to_ext4(directory: Path, image: Path) -> None:
    """Move what is in a directory to an ext4 of its own, kept in `image`, that is mounted there."""
    with image.open("wb") as file:
        file.truncate(IMAGE_BYTES)
    run_command(["mkfs.ext4", "-q", "-F", str(image)])
    _move_onto(directory, ["-o", "loop", str(image)])


def fill(directory: Path) -> Path:
    """Take all the space there is; removing the file that is returned gives it back."""
    ballast = directory / "ballast"
    with ballast.open("wb", buffering=0) as file:
        for size in (1 << 16, 1 << 12, 1):
            try:
                while True:
                    file.write(bytes(size))
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise LabError(f"{directory}: cannot be filled: {error.strerror}") from error
    return ballast


def cut_power(directory: Path) -> None:
    """From here on nothing reaches the disk that is mounted there, and what was not synced is lost.

    FS_IOC_SHUTDOWN without flushing the log keeps all later writes from the image. So it holds what a disk would hold
    after a power failure.
    """
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        fcntl.ioctl(descriptor, FS_IOC_SHUTDOWN, struct.pack("I", WITHOUT_FLUSH))
    except OSError as error:
        raise LabError(f"{directory}: its power cannot be cut: {error.strerror}") from error
    finally:
        os.close(descriptor)


def restore_power(directory: Path, image: Path) -> None:
    """Mount it again, as after the boot of its machine."""
    deadline = time.monotonic() + RELEASED_WITHIN_S
    while True:
        try:
            run_command(["umount", str(directory)])
            break
        except LabError:  # the last threads of a program that was killed may hold it for a moment
            if time.monotonic() > deadline:
                raise
            time.sleep(POLL_S)
    run_command(["mount", "-o", "loop", str(image), str(directory)])


def can_mount() -> str | None:
    """Why this machine does not let disks be mounted; None when it does."""
    with tempfile.TemporaryDirectory() as folder:
        try:
            move_to_ext4(Path(folder), Path(f"{folder}.image"))
        except LabError as error:
            return str(error)
        finally:
            unmount_below(Path(folder))
            Path(f"{folder}.image").unlink(missing_ok=True)
    return None


def _move_onto(directory: Path, arguments: list[str]) -> None:
    with tempfile.TemporaryDirectory() as aside:
        kept = shutil.copytree(directory, Path(aside) / "kept")
        run_command(["mount", *arguments, str(directory)])
        shutil.copytree(kept, directory, dirs_exist_ok=True)
