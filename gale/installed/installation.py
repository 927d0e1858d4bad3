"""Finds out how gale is installed: as its image under a container engine, or on the machine itself."""

import os
import shutil
import sys
from functools import cache
from pathlib import Path

from gale.core.machine.installation import ENGINES, Installation

_IMAGE_MARK = Path(sys.prefix, "container-image")
"""The Containerfile creates this file. Other containers, such as those that boot systemd, count as machines."""
UNIT_FOLDERS = ("/etc/systemd/system", "/usr/lib/systemd/system", "/lib/systemd/system")
_SUDO_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


def has_systemd() -> bool:
    return Path("/run/systemd/system").is_dir()


def has_unit(name: str) -> bool:
    return any(Path(folder, f"{name}.service").exists() for folder in UNIT_FOLDERS)


def _folder_of_programs() -> str:
    """Return where gale's programs are if sudo would not find them, as in a virtual environment."""
    if shutil.which("gale-ctl", path=_SUDO_PATH):
        return ""
    folders = (Path(program).absolute().parent for program in (sys.argv[0], sys.executable))
    return next((str(folder) for folder in folders if os.path.exists(folder / "gale-ctl")), "")


@cache
def installation() -> Installation:
    if not _IMAGE_MARK.exists():
        sudo = "sudo " if os.geteuid() != 0 or shutil.which("sudo") else ""
        return Installation(folder=_folder_of_programs(), sudo=sudo, has_unit=has_systemd() and has_unit("gale-lb"))
    engine = os.environ.get("container", "")  # noqa: SIM112
    return Installation(engine if engine in ENGINES else "docker")
