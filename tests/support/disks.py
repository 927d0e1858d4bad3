"""Provides small disks for a lab: one that can be filled up, and one whose power can be cut."""

import errno
import fcntl
import os
import shutil
import struct
import tempfile
import time
from pathlib import Path

from gale.errors import LabError
from gale_lab.mounts import unmount_below
from gale_lab.processes import run_command

FS_IOC_SHUTDOWN = 0x8004587D
WITHOUT_FLUSH = 2
IMAGE_BYTES = 32 << 20
RELEASED_WITHIN_S = 5.0
POLL_S = 0.02


def move_to_tmpfs(directory: Path, kilobytes: int) -> None:
    """Mount a tmpfs of this size on a directory, keeping its content. No process may have the directory open."""
    _move_onto(directory, ["-t", "tmpfs", "-o", f"size={kilobytes}k,mode=755", "gale-lab"])


def move_to_ext4(directory: Path, image: Path) -> None:
    """Mount a new ext4 file system on a directory, keeping its content. The file system is stored in `image`."""
    with image.open("wb") as file:
        file.truncate(IMAGE_BYTES)
    run_command(["mkfs.ext4", "-q", "-F", str(image)])
    _move_onto(directory, ["-o", "loop", str(image)])
    # gale had synced the originals. Without this, a power cut would empty the copy of a snapshot.
    run_command(["sync", "--file-system", str(directory)])


def fill(directory: Path) -> Path:
    """Use up all free space, and return the file whose removal frees it again."""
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
    """Simulate a power cut for the disk that is mounted on a directory. Data that was not synced is lost.

    FS_IOC_SHUTDOWN without a flush of the journal keeps all later writes from reaching the image. The image then holds
    what a disk would hold after a power failure.
    """
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        fcntl.ioctl(descriptor, FS_IOC_SHUTDOWN, struct.pack("I", WITHOUT_FLUSH))
    except OSError as error:
        raise LabError(f"{directory}: its power cannot be cut: {error.strerror}") from error
    finally:
        os.close(descriptor)


def restore_power(directory: Path, image: Path) -> None:
    """Mount the disk again, as a reboot would."""
    deadline = time.monotonic() + RELEASED_WITHIN_S
    while True:
        try:
            run_command(["umount", str(directory)])
            break
        except LabError:  # The last threads of a killed program may keep it busy for a moment.
            if time.monotonic() > deadline:
                raise
            time.sleep(POLL_S)
    # A mount namespace that was created meanwhile keeps the dead file system, and the same file would lead to it again.
    shutil.copyfile(image, copy := image.with_suffix(".copy"))
    copy.replace(image)
    run_command(["mount", "-o", "loop", str(image), str(directory)])


def can_mount() -> str | None:
    """Return None if this machine allows mounting disk images, and otherwise the reason why it does not."""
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
