"""Looks up the scripts and processes on this machine that a keepalived.conf refers to, for `gale-ctl import`."""

import grp
import os
import stat
import subprocess
from contextlib import suppress
from pathlib import Path

from gale.cli.preflight import USER
from gale.importers.machine import Program

_SCRIPT_MAX = 1 << 16  # The import looks at this many bytes of a script.


def program_at(path: str) -> Program | None:
    """Return the program with this absolute path, or None if there is none that can be read."""
    try:
        file = Path(path)
        if not file.is_absolute() or not file.is_file():
            return None
        with file.open("rb") as opened:
            data = opened.read(_SCRIPT_MAX)
        text = "" if b"\0" in data else data.decode(errors="replace")
        is_readable = _allows(file, stat.S_IROTH) and all(_allows(folder, stat.S_IXOTH) for folder in file.parents)
        return Program(text, is_readable, _allows(file, stat.S_IXOTH))
    except (OSError, ValueError):
        return None


def _allows(path: Path, right: int) -> bool:
    """Return whether everybody or gale's group has a right, which is given as its bit for "others"."""
    status = path.stat()
    with suppress(KeyError):
        if grp.getgrnam(USER).gr_gid == status.st_gid:
            return bool(status.st_mode & right << 3)
    return bool(status.st_mode & right)


def unit_of(name: str) -> str | None:
    """Return the systemd service whose main process has this name.

    The result is empty if such a process runs, but not as a service of its own. It is None if none runs, or if this
    machine has no systemd.
    """
    units: dict[str, str] = {}
    for pid in filter(str.isdecimal, os.listdir("/proc")):
        with suppress(OSError):
            if Path(f"/proc/{pid}/comm").read_bytes().strip() == name.encode()[:15]:
                groups = Path(f"/proc/{pid}/cgroup").read_text(errors="replace").split()
                units[pid] = next(
                    (part for group in groups for part in group.split("/") if part.endswith(".service")), ""
                )
    if not units or not Path("/run/systemd/system").is_dir():
        return None
    return next((unit for unit in sorted(set(units.values())) if unit and _main_pid(unit) in units), "")


def _main_pid(unit: str) -> str:
    command = ["systemctl", "show", "--property=MainPID", "--value", "--", unit]
    try:
        return subprocess.run(command, check=False, capture_output=True, text=True, timeout=10).stdout.strip()
    except (OSError, subprocess.TimeoutExpired):
        return ""
