"""Commits changes of the cluster's configuration, which come from operators or from an edited lb.toml."""

import asyncio
import math
from collections.abc import Callable
from dataclasses import replace

from gale.codec.changes import parts
from gale.contracts import ChangeReview
from gale.core.admin.admin_commands import WHO_MAX, WHY_MAX
from gale.core.changes.file_edits import FileVersion
from gale.core.changes.owners import Preview, effects, owner_of, preview_change, why_change_refused, with_file_defaults
from gale.core.changes.validation import Reserved, require_checks, require_known
from gale.core.config.config_change import Change, Changed
from gale.core.config.keys import InvalidKeyError
from gale.core.config.shared_config import SharedConfig
from gale.core.state.cluster_state import ClusterState
from gale.core.state.commands import AuditInfo, Barrier, Configure
from gale.core.state.outcome import Applied, Outcome, Rejected
from gale.core.steps import Steps
from gale.core.versions import ADOPTION_SINCE, CONFIGURATION_SINCE, parse_version
from gale.errors import ConfigError, ConsensusError, HostError
from gale.lb.changes.file_sync import FileSync
from gale.lb.changes.loaded_files import LoadedFiles
from gale.lb.changes.openings import OpeningGuard
from gale.lb.loop.feature import Feature
from gale.lb.loop.local import LocalLoadBalancer
from gale.runtime.conditions import ConditionTracker
from gale.runtime.runner import run_steps
from gale.types import ReloadEffects


class Configurator(Feature):
    """The Configurator implements gale.contracts.ConfigChanges, and lets FileSync follow lb.toml.

    `require_possible` raises ConfigError or HostError for entries with which this machine would not start.
    """

    name = "reloading"

    def __init__(
        self,
        lb: LocalLoadBalancer,
        loop_conditions: ConditionTracker,
        reserved: Reserved,
        require_possible: Callable[[SharedConfig], object] = lambda _: None,
        loaded: LoadedFiles | None = None,
        file: FileVersion | None = None,
        guard: OpeningGuard | None = None,
    ) -> None:
        super().__init__(lb.clock)
        self._require_possible = require_possible
        self._guard = guard
        self._lb = lb
        self._consensus = lb.consensus
        self._reserved = reserved
        self._lock = asyncio.Lock()  # The log collects the parts of only one change from each load balancer at a time.
        self.file = FileSync(
            lb,
            loop_conditions,
            self._lock,
            self._prepare,
            self._propose,
            require_possible,
            loaded or LoadedFiles(),
            file or FileVersion(lb.me.shared),
            guard,
        )
        self._syncing = self.add_job(self.file.sync, every_ms=0)

    async def change(
        self, change: Change, audit: AuditInfo, dry_run: bool = False, review: ChangeReview | None = None
    ) -> Changed | Rejected:
        """Validate a change and commit it, unless it is a dry run or the review declines it.

        Raises ConsensusError if the outcome is unknown. It is then safe to repeat the change.
        """
        async with self._lock:
            if reason := self._consensus.state.why_unsupported(CONFIGURATION_SINCE):
                return Rejected(reason)
            # The local state may be behind, so catch up first. The leader can skip that if the change names its base
            # revision, because the log refuses a change that is based on an old one.
            leads = self._lb.leads and self._consensus.status().quorum
            if not (leads and 0 < change.base == self._consensus.state.revision):
                await self._consensus.propose(Barrier(self._lb.clock.wall_ms()))
            state = self._consensus.state
            if reason := why_change_refused(state, change):
                return Rejected(reason)
            named = {service.name for service in change.services if service.addresses}
            change = with_file_defaults(state, change)
            try:
                preview, pieces = await run_steps(self._prepare(change))
                if change.size > len(change.remove):
                    self._require_possible(replace(change.shared, floating=preview.shared.floating))
                if self._guard:
                    await self._guard.require_named(state, preview.shared, named)
                if not preview.changed or (review and not await review(state, preview)) or dry_run:
                    return Changed(state.revision, effects(state, preview))
                command = Configure(0, change, audit=AuditInfo(audit.who[:WHO_MAX], audit.why[:WHY_MAX]))
                outcome = await self._propose(command, pieces)
                if isinstance(outcome, Rejected):
                    return outcome
                # The outcome of a first attempt may have been lost, and a retry is always reported as applied.
                if outcome == Applied() and (await run_steps(self._prepare(change)))[0].changed:
                    raise ConsensusError(
                        "another change was committed at the same time: gale-ctl config history shows what was applied"
                    )
            except (InvalidKeyError, ConfigError, HostError) as error:
                return Rejected(str(error))
            # Later changes may be committed by now, and the operator needs this one's number to undo it.
            own = (
                revision.number
                for revision in self._consensus.state.history
                if revision.number > state.revision and revision.undo == preview.undo
            )
            return Changed(next(own, self._consensus.state.revision), effects(state, preview))

    def preview_file(self, file: FileVersion, enforces: bool) -> ReloadEffects | None:
        return self.file.preview(file, enforces)

    def step(self, state: ClusterState) -> None:
        self.file.step(state)

    def idle_ms(self, now_ms: int) -> float:
        return 0 if self._syncing.is_running else math.inf

    def _prepare(self, change: Change) -> Steps[tuple[Preview, list[Change]]]:
        """Validate a change, and split it into parts that fit into log entries.

        Raises InvalidKeyError, also for a key or value that an older load balancer in the cluster does not know.
        """
        state = self._consensus.state
        if change.takes and (reason := state.why_unsupported(ADOPTION_SINCE, "a change of owners")):
            name = change.takes[0]
            raise InvalidKeyError(name, None, f"belongs to {owner_of(state, name)}, and {reason}")
        preview = yield from preview_change(state, change, self._reserved)
        yield from require_checks(state, preview.shared)
        enters_log = state.config_in_log or not state.why_unsupported(CONFIGURATION_SINCE)
        if enters_log and state.why_unsupported(parse_version(self._lb.me.version)):
            yield from require_known(state, change)
        pieces = []
        # With a roster, another load balancer may join at any moment.
        has_peers = len(self._lb.me.members) > 1 or self._lb.state.roster.version > 0
        for piece in parts(change, limited=has_peers):
            pieces.append(piece)
            yield
        return preview, pieces

    async def _propose(self, command: Configure, pieces: list[Change]) -> Outcome:
        """Propose the parts in order, and return the outcome of the last one or of the first that is rejected."""
        for part, piece in enumerate(pieces):
            time_ms = self._lb.clock.wall_ms()
            more = part + 1 < len(pieces)
            outcome = await self._consensus.propose(
                replace(command, time_ms=time_ms, change=piece, part=part, more=more)
            )
            if isinstance(outcome, Rejected):
                break
        return outcome
