"""Keeps the last loaded versions of lb.toml, so that gale-lb can find out what an edit has changed."""

from pathlib import Path

import structlog

from gale.codec.changes import decode_loaded, encode_loaded
from gale.core.changes.file_edits import FileVersion
from gale.runtime.files import read_bounded, write_durably
from gale.runtime.runner import on_disk

log = structlog.get_logger()

NAME = "loaded"
RECENT = 3  # A proposal whose outcome was unknown may still be committed after later reloads.


class LoadedFiles:
    """LoadedFiles holds the versions, the newest first. Without a directory, they are kept only in memory.

    A disk failure is no reason to stop. A lost version can usually be rebuilt from the history, and otherwise the next
    edit is refused with an explanation.
    """

    def __init__(self, directory: Path | None = None) -> None:
        self._path = directory / NAME if directory else None
        self.versions: tuple[FileVersion, ...] = ()
        try:
            if self._path and self._path.exists():
                self.versions = decode_loaded(read_bounded(self._path, mebibytes=128))
        except (OSError, ValueError) as error:
            log.warning("the copy of the last loaded lb.toml cannot be read", file=str(self._path), reason=str(error))

    def has(self, file: FileVersion) -> bool:
        """Return whether this file is the newest version."""
        if not self.versions:
            return False
        newest = self.versions[0]
        return (newest.shared.digest, newest.exported) == (file.shared.digest, file.exported)

    async def keep(self, file: FileVersion, noted: str | None) -> None:
        """Add a version before it is proposed. The version whose digest the log has, `noted`, is never dropped."""
        if self.has(file):
            return
        others = [version for version in self.versions if version.shared.digest != file.shared.digest]
        kept = (version for age, version in enumerate(others, 1) if age < RECENT or version.shared.digest == noted)
        self.versions = versions = (file, *kept)
        if path := self._path:
            try:
                await on_disk(lambda: write_durably(path, encode_loaded(versions)))
            except OSError as error:
                log.warning("a copy of the loaded lb.toml cannot be written", file=str(path), reason=error.strerror)
