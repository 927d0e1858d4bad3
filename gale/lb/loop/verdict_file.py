"""Keeps the verdicts that were reached without a quorum on the disk, so that a restart brings no older ones back."""

from pathlib import Path

import structlog

from gale.codec.verdicts import decode_verdicts, encode_verdicts
from gale.core.state.cluster_state import ClusterState
from gale.core.state.commands import ReportVerdicts
from gale.runtime.files import read_bounded, write_durably
from gale.runtime.runner import on_disk

log = structlog.get_logger()


class VerdictFile:
    """The VerdictFile is the file `verdicts` in the state directory. It exists only while there is a private state."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / "verdicts"

    def read(self, committed: ClusterState) -> ReportVerdicts | None:
        try:
            return decode_verdicts(read_bounded(self._path, mebibytes=128), committed) if self._path.exists() else None
        except (OSError, ValueError) as error:
            log.warning("stored verdicts are ignored: the checks decide anew", file=str(self._path), reason=str(error))
            return None

    async def write(self, report: ReportVerdicts | None, base: ClusterState) -> None:
        """Store a report, or delete the file. Raises OSError."""
        if report:
            await on_disk(lambda: write_durably(self._path, encode_verdicts(report, base)))
        else:
            await on_disk(lambda: self._path.unlink(missing_ok=True))
