"""Keeps the last versions of lb.toml that this load balancer has loaded, so that it can tell what an edit changed."""

import asyncio
from pathlib import Path

import structlog

from gale.codec.changes import decode_loaded, encode_loaded
from gale.core.services.file_edits import FileVersion
from gale.files import write_durably

log = structlog.get_logger()

NAME = "loaded"
RECENT = 3  # A proposal whose outcome was unknown may still be committed after later reloads.


class LoadedFiles:
    """The versions, the newest first. Without a directory they are only kept in memory.

    A failure of the disk is no reason to stop: a lost version can usually be rebuilt from the history, and otherwise
    the next edit is refused with an explanation."""

    def __init__(self, directory: Path | None = None) -> None:
        self._path = directory / NAME if directory else None
        self.versions: tuple[FileVersion, ...] = ()
        try:
            if self._path and self._path.exists():
                self.versions = decode_loaded(self._path.read_bytes())
        except (OSError, ValueError) as error:
            log.warning("the copy of the last loaded lb.toml cannot be read", file=str(self._path), reason=str(error))

    def has(self, file: FileVersion) -> bool:
        """Whether this file is the newest version."""
        return any(
            (each.shared.digest, each.exported) == (file.shared.digest, file.exported) for each in self.versions[:1]
        )

    async def keep(self, file: FileVersion, noted: str | None) -> None:
        """Add a version before the log hears of it. The one that the log has, `noted`, always stays."""
        if self.has(file):
            return
        others = [each for each in self.versions if each.shared.digest != file.shared.digest]
        kept = (each for place, each in enumerate(others, 1) if place < RECENT or each.shared.digest == noted)
        self.versions = versions = (file, *kept)
        if path := self._path:
            try:
                await asyncio.to_thread(lambda: write_durably(path, encode_loaded(versions)))
            except OSError as error:
                log.warning("a copy of the loaded lb.toml cannot be written", file=str(path), reason=error.strerror)
