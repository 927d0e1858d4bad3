"""Creates backups of this load balancer's state, and restores them through the log."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from gale.codec.backup import pack_backup, unpack_backup
from gale.core.admin.admin_commands import WHO_MAX, WHY_MAX
from gale.core.admin.bans import parse_ban_network, too_many
from gale.core.backup import (
    PART_BYTES,
    SUBJECT,
    Backup,
    Origin,
    Restored,
    differences,
    foreign_drains,
    in_use,
    why_address_is_lost,
    why_not_restorable,
    with_awaited_nodes,
)
from gale.core.changes.owners import validate_entry
from gale.core.changes.validation import Reserved, validate_config
from gale.core.config.keys import within
from gale.core.config.shared_config import SharedConfig, label
from gale.core.forwarding.ban_table import shard_of
from gale.core.state.cluster_state import ClusterState
from gale.core.state.commands import AuditInfo, Barrier, Restore
from gale.core.state.outcome import Outcome, Rejected
from gale.core.steps import Steps, at_once
from gale.errors import ConfigError, ConsensusError, HostError
from gale.lb.loop.local import LocalLoadBalancer
from gale.lb.loop.scheduler import StepScheduler
from gale.runtime.files import dated_name, write_durably
from gale.runtime.runner import on_disk, run_steps

START_WITHIN_S = 30.0


class StateBackups:
    """This class implements gale.contracts.Backups with the replicated log.

    Before a restore, the current state is saved in `directory`. `require_possible` raises ConfigError or HostError for
    a configuration with which this machine would not start.
    """

    def __init__(
        self,
        lb: LocalLoadBalancer,
        scheduler: StepScheduler,
        directory: Path,
        reserved: Reserved,
        require_possible: Callable[[SharedConfig], object] = lambda _: None,
    ) -> None:
        self._lb = lb
        self._scheduler = scheduler
        self._consensus = lb.consensus
        self._clock = lb.clock
        self._directory = directory
        self._reserved = reserved
        self._require_possible = require_possible
        self._lock = asyncio.Lock()  # The log collects the pieces of only one restore at a time.

    async def save(self, state: ClusterState) -> tuple[Origin, bytes]:
        origin = Origin(self._clock.wall_ms(), self._lb.address, self._lb.me.version)
        return origin, await asyncio.to_thread(at_once, pack_backup(state, origin))

    async def read(self, content: bytes) -> Backup:
        return await asyncio.to_thread(at_once, unpack_backup(content))

    async def restore(
        self, backup: Backup, content: bytes, audit: AuditInfo, *, force: bool, dry_run: bool
    ) -> Restored | Rejected:
        """Validate a backup, save the current state, and commit the backup in its place."""
        async with self._lock:
            await self._await_start()
            await self._consensus.propose(Barrier(self._clock.wall_ms()))
            before = self._consensus.state
            if reason := self._unannounced(before) or why_not_restorable(before, backup.origin.version, force):
                return Rejected(reason)
            if not force and (reason := why_address_is_lost(before, backup.state)):
                return Rejected(reason)
            saved, skipped = await asyncio.to_thread(with_awaited_nodes, backup), foreign_drains(before, backup.state)
            if skipped or saved is not backup.state:
                backup = replace(backup, state=replace(saved, drained=saved.drained - skipped))
                content = await asyncio.to_thread(at_once, pack_backup(backup.state, backup.origin))
            try:
                await run_steps(self._validate(backup.state))
                self._require_possible(backup.state.shared)
            except (ValueError, ConfigError, HostError) as error:
                return Rejected(f"this cluster cannot serve the backup: {error}")
            lines = await asyncio.to_thread(differences, before, backup.state)
            lines += tuple(
                f"load balancer {address}: not drained, as it is another machine" for address in sorted(skipped)
            )
            if dry_run:
                return Restored(before.revision, lines)
            try:
                kept = await self._save_to_file(before) if in_use(before) else ""
            except OSError as error:
                return Rejected(f"the present state cannot be saved in {self._directory} first: {error.strerror}")
            audit = AuditInfo(audit.who[:WHO_MAX], audit.why[:WHY_MAX])
            command = Restore(0, version=backup.origin.version, force=force, audit=audit)
            if isinstance(outcome := await self._propose(command, content), Rejected):
                return outcome
            # The outcome of a first attempt may have been lost, and a retry is always reported as applied.
            after = self._consensus.state
            if not any(event.subject == SUBJECT and event.sequence > before.last_event for event in after.transitions):
                raise ConsensusError(
                    "another change was committed at the same time: gale-ctl events shows whether it was restored"
                )
            return Restored(after.revision, lines, kept)

    async def _await_start(self) -> None:
        """Wait a while for a cluster that has only just started to put its configuration and versions into the log."""
        with suppress(TimeoutError):
            async with asyncio.timeout(START_WITHIN_S):
                while not self._consensus.state.config_in_log or self._unannounced(self._consensus.state):
                    await self._scheduler.stepped()

    def _unannounced(self, state: ClusterState) -> str:
        """Return a refusal if a connected load balancer has not announced its version, because it may be too old."""
        unknown = sorted(self._consensus.status().connected - state.load_balancers.keys())
        return f"load balancer {unknown[0]} has not announced itself: see its log" if unknown else ""

    def _validate(self, saved: ClusterState) -> Steps[None]:
        """Validate a backup like any other change, and against this cluster's own addresses. Raises ValueError."""
        for owner, shared in saved.owners.items():
            for name, entry in shared.entries.items():
                with within(f"{name}: "):
                    yield from validate_entry(entry, owner)
                yield
        yield from validate_config(saved.shared, self._reserved, lambda entry: f"{label(entry)}: ")
        if reason := too_many(len(saved.bans)):
            raise ValueError(reason)
        for number, shard in saved.bans.shards.items():
            for network in shard.bans:
                if parse_ban_network(network) != network or shard_of(network) != number:
                    raise ValueError(f"the ban of {network[:64]!r} is not in the form that gale stores")
            yield

    async def _save_to_file(self, state: ClusterState) -> str:
        """Save the state that a restore is about to replace, and return the file's path. Raises OSError."""
        origin, content = await self.save(state)
        path = self._directory / dated_name("before-restore", origin.time_ms)
        await on_disk(write_durably, path, content)
        return str(path)

    async def _propose(self, command: Restore, content: bytes) -> Outcome:
        """Commit the file piece by piece. After an interruption, remove the pieces from the state."""
        try:
            for part, start in enumerate(range(0, len(content), PART_BYTES)):
                data = content[start : start + PART_BYTES]
                more = start + PART_BYTES < len(content)
                piece = replace(command, time_ms=self._clock.wall_ms(), data=data, part=part, more=more)
                if isinstance(outcome := await self._consensus.propose(piece), Rejected):
                    break
        except (ConsensusError, asyncio.CancelledError):
            with suppress(ConsensusError):
                await self._consensus.propose(Restore(self._clock.wall_ms(), more=True))
            raise
        return outcome
