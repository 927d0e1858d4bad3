"""Writes files for the daemons, with an owner and a mode that let the daemons use them and keep others out.

gale-ctl runs as root, but the systemd units run as the user `gale`. Every file and folder that gale-ctl makes for a
daemon goes through this module, where `permissions_for` decides who gets access.
"""

import os
import pwd
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from enum import Enum, auto
from pathlib import Path

from gale.cli.preflight import USER
from gale.cli.setup import unit
from gale.errors import HostError
from gale.runtime.files import Owner, make_directory, write_durably


class Use(Enum):
    """A Use says what a daemon does with a file or a folder."""

    SHARED_FOLDER = auto()  # The daemon only enters it, as with /etc/gale.
    OWN_FOLDER = auto()  # The daemon writes there.
    OWN_SECRET = auto()  # This is a key or state in the daemon's own folder.
    CERTIFICATE = auto()  # Everybody may read it.
    SETTINGS = auto()  # The daemon reads it, but must not change it. It may contain passwords or a key.
    EDITED_SETTINGS = auto()  # The same, in an existing file whose permissions the operator may have chosen.


def permissions_for(path: Path, use: Use) -> tuple[Owner | None, int]:
    """Return the owner and the mode that a file or a folder must have. None leaves the owner as it is. Raises OSError.

    What the operator has chosen for a shared folder or for edited settings stays, unless it locks the daemon out.
    """
    daemon = _daemon()
    if use in (Use.SHARED_FOLDER, Use.EDITED_SETTINGS) and path.exists():
        present = path.stat()
        if not daemon or _allows(present, daemon, os.X_OK if use is Use.SHARED_FOLDER else os.R_OK):
            return Owner(present.st_uid, present.st_gid), stat.S_IMODE(present.st_mode)
    match use:
        case Use.SHARED_FOLDER:
            return None, 0o755
        case Use.OWN_FOLDER:
            return daemon, 0o700
        case Use.OWN_SECRET | Use.CERTIFICATE:
            folder = path.parent.stat()
            owner = Owner(folder.st_uid, folder.st_gid) if folder.st_uid != 0 and os.geteuid() == 0 else None
            return owner, 0o600 if use is Use.OWN_SECRET else 0o644
        case Use.SETTINGS | Use.EDITED_SETTINGS:
            return (Owner(0, daemon.gid), 0o640) if daemon else (None, 0o600)


def write_file(path: Path, content: bytes, use: Use, *, replace: bool = True) -> None:
    """Write a file durably. Without `replace`, an existing one only gets the right permissions. Raises HostError."""
    with _writing(path):
        owner, mode = permissions_for(path, use)
        try:
            write_durably(path, content, mode, owner=owner, replace=replace)
        except FileExistsError:
            _apply(path, owner, mode)


def make_folder(path: Path, use: Use) -> None:
    """Create a folder, or give an existing one the right permissions. Raises HostError."""
    with _writing(path):
        owner, mode = permissions_for(path, use)
        make_directory(path, mode)
        _apply(path.resolve(), owner, mode)


def _daemon() -> Owner | None:
    """Return the user and group of the systemd units, or None where the daemons run as the caller does."""
    if os.geteuid() == 0 and unit.has_systemd():
        with suppress(KeyError):
            user = pwd.getpwnam(USER)
            return Owner(user.pw_uid, user.pw_gid)
    return None


def _allows(status: os.stat_result, user: Owner, access: int) -> bool:
    shift = 6 if status.st_uid == user.uid else 3 if status.st_gid == user.gid else 0
    return bool(status.st_mode >> shift & access)


def _apply(path: Path, owner: Owner | None, mode: int) -> None:
    """Change the permissions that differ. Links are not followed, because the daemon could point one at any file."""
    if path.is_symlink():
        return
    descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    try:
        present = os.fstat(descriptor)
        if stat.S_IMODE(present.st_mode) != mode:
            os.fchmod(descriptor, mode)
        if owner and owner != (present.st_uid, present.st_gid):
            os.fchown(descriptor, *owner)
    finally:
        os.close(descriptor)


@contextmanager
def _writing(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise HostError(f"{path}: cannot be written: {error.strerror}") from error
