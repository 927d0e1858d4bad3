"""Restores a backup at a new cluster's first start, and keeps the load balancer from forwarding until that is done.

A new cluster knows only its lb.toml. If it took the floating addresses at once, it would refuse the clients of all
other services, and admit those that were banned.
"""

import math
import os
from collections.abc import Iterable
from pathlib import Path
from shlex import quote

from gale.contracts import Backups
from gale.core.backup import FILE_MIB, SUBJECT, in_use
from gale.core.conditions import Condition, Severity
from gale.core.state.cluster_state import ClusterState
from gale.core.state.commands import AuditInfo
from gale.core.state.outcome import Rejected
from gale.errors import ConsensusError
from gale.lb.cluster.founding import START_BACKUP
from gale.lb.loop.feature import Feature
from gale.lb.loop.local import LocalLoadBalancer
from gale.runtime.files import read_bounded
from gale.runtime.runner import Run, on_disk

RESTORING = Condition(
    "restoring", "it waits for the backup and the first health checks", severity=Severity.STATE, blocks_readiness=True
)
NOT_RESTORED = Condition("backup")
CHECKS_WITHIN_MS = 10_000  # After the restore, forwarding waits at most this long for healthy members.
RETRY_MS = 2_000


class FirstRestore(Feature):
    """The FirstRestore acts only if the state directory has the file START_BACKUP, and deletes it when it is done."""

    name = "backup"

    def __init__(self, lb: LocalLoadBalancer, backups: Backups, directory: Path) -> None:
        super().__init__(lb.clock)
        self._lb = lb
        self._backups = backups
        self._file = directory / START_BACKUP
        self._is_pending = self._blocks_forwarding = self._file.exists()
        self._was_in_use: bool | None = None  # Changes after the first step do not keep the backup from being restored.
        self._restored_ms: int | None = None
        self.add_job(self._restore_if_due, every_ms=lambda _: RETRY_MS if any(self._conditions) else 0)
        self._deleting = self.add_job(self._delete, None)

    def blocks_forwarding(self) -> bool:
        """Return whether the programs must not be attached yet."""
        return self._blocks_forwarding

    def step(self, state: ClusterState) -> None:
        if not self._is_pending:
            return
        now_ms = self._clock.monotonic_ms()
        if self._was_in_use is None:
            self._was_in_use = bool(in_use(state))
        if self._restored_ms is None and any(event.subject == SUBJECT for event in state.transitions):
            self._restored_ms = now_ms
        if self._restored_ms is not None:
            is_served = all(state.slot_owners(service.name) for service in state.shared.services)
            if is_served or now_ms - self._restored_ms >= CHECKS_WITHIN_MS:
                self._finish()
        elif not self._file.exists():
            self._finish()
        elif self._was_in_use:
            self._blocks_forwarding = False
            self._report(f"the cluster is in use: restore it with gale-ctl restore --force {quote(str(self._file))}")

    def _restore_if_due(self) -> Run:
        is_wanted = self._is_pending and self._restored_ms is None and not self._was_in_use
        return self._restore() if is_wanted and self._lb.leads and self._state.config_in_log else None

    def _finish(self) -> None:
        self._blocks_forwarding = False
        self._conditions.clear(NOT_RESTORED)
        self._deleting.request()
        self._is_pending = False

    async def _delete(self) -> None:
        await on_disk(lambda: self._file.unlink(missing_ok=True))

    async def _restore(self) -> None:
        """Try once to restore the file. A failure is reported."""
        try:
            content = await on_disk(read_bounded, self._file, FILE_MIB)
            backup, audit = await self._backups.read(content), AuditInfo(why="the cluster starts from it")
            outcome = await self._backups.restore(backup, content, audit, force=True, dry_run=False)
            if isinstance(outcome, Rejected):
                self._report(outcome.reason)
        except PermissionError:
            self._report(f"gale-lb may not read it: run chown {os.geteuid()} {quote(str(self._file))}")
        except (OSError, ValueError, ConsensusError) as error:
            self._report(str(error))

    def _report(self, reason: str) -> None:
        remedy = f"{reason}; to go on without the services in it, delete the file"
        self._conditions.report(NOT_RESTORED.because(f"{self._file} is not restored", remedy))

    def idle_ms(self, now_ms: int) -> float:
        return 0 if self._blocks_forwarding else math.inf

    def conditions(self) -> Iterable[Condition]:
        return (*self._conditions, *([RESTORING] if self._blocks_forwarding else []))
