"""Keeps the files that `gale-ctl cluster reset` takes away, and finds the settings in them that a new set-up lacks."""

import shutil
import tempfile
import time
from pathlib import Path

from gale.cli.setup.files import LB, MachineFiles
from gale.config.reading import parse_toml, read_text
from gale.config.services import own_tables
from gale.errors import ConfigError, HostError

ARCHIVE = Path("/var/lib/gale-old")


def move_away(paths: list[Path]) -> Path:
    """Move files to the same paths below a new directory that only root can read, and return it. Raises HostError."""
    try:
        ARCHIVE.mkdir(0o700, exist_ok=True)
        archive = Path(tempfile.mkdtemp(prefix=time.strftime("%Y%m%dT%H%M%S-"), dir=ARCHIVE))
        for path in paths:
            target = archive / path.relative_to("/")
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.move(path, target)
    except OSError as error:
        raise HostError(f"{error.filename or ARCHIVE}: cannot be moved away: {error.strerror}") from error
    return archive


def lost_settings_warning(files: MachineFiles) -> str:
    """Name the keys that this machine had before its last reset and lacks now, if any. No backup contains them."""
    try:
        earlier = max(ARCHIVE.glob(f"*{files.config}"), default=None)
        lost = sorted(_own_keys(files, earlier) - _own_keys(files, files.config)) if earlier else []
    except (ConfigError, OSError):  # An invalid file may have been the reason for the reset.
        return ""
    if not lost:
        return ""
    return f"before its reset, this machine also set {', '.join(lost)}: copy what you need from {earlier}"


def _own_keys(files: MachineFiles, path: Path) -> set[str]:
    """Return the keys of a file that concern only this machine, as "table.key". Raises ConfigError."""
    tables = {name: table for name, table in parse_toml(path, read_text(path)).items() if isinstance(table, dict)}
    return {f"{name}.{key}" for name, table in (own_tables(tables) if files is LB else tables).items() for key in table}
