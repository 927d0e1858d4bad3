"""Previews edits of this load balancer's lb.toml, and commits them to the replicated log."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

import structlog

from gale.config.reload import listed
from gale.core.changes.file_edits import (
    EditRefusedError,
    FileEdit,
    FileVersion,
    is_due,
    merge_file,
    replacement,
    replaces_all,
)
from gale.core.changes.owners import Preview, effects
from gale.core.conditions import Condition
from gale.core.config.config_change import FILE, Change
from gale.core.config.keys import InvalidKeyError
from gale.core.config.shared_config import SharedConfig
from gale.core.replication.log_limits import announced
from gale.core.state.cluster_state import ClusterState
from gale.core.state.commands import Configure
from gale.core.state.outcome import Applied, Outcome
from gale.core.steps import Steps, at_once
from gale.core.text.listing import join_some
from gale.core.text.redaction import program_of
from gale.core.versions import CONFIGURATION_SINCE, parse_version
from gale.errors import ConfigError, ConsensusError
from gale.lb.changes.loaded_files import LoadedFiles
from gale.lb.changes.openings import OpeningGuard
from gale.lb.loop.local import LocalLoadBalancer
from gale.runtime.conditions import ConditionTracker
from gale.runtime.runner import Run, run_steps
from gale.types import ReloadEffects

log = structlog.get_logger()

FILE_NOT_IN_FORCE = Condition("configuration")


class FileSync:
    """FileSync is the part of the Configurator that follows lb.toml.

    It shares the Configurator's lock `lock`, and its functions for preparing and proposing a change.
    """

    def __init__(
        self,
        lb: LocalLoadBalancer,
        loop_conditions: ConditionTracker,
        lock: asyncio.Lock,
        prepare: Callable[[Change], Steps[tuple[Preview, list[Change]]]],
        propose: Callable[[Configure, list[Change]], Awaitable[Outcome]],
        require_possible: Callable[[SharedConfig], object],
        loaded: LoadedFiles,
        file: FileVersion,
        guard: OpeningGuard | None,
    ) -> None:
        self._guard = guard
        self._lb = lb
        self._loop_conditions = loop_conditions
        self._consensus = lb.consensus
        self._lock = lock
        self._prepare = prepare
        self._propose = propose
        self._require_possible = require_possible
        self._loaded = loaded
        self._started_with = self._file = file
        # A reload has accepted this file, and it may not be announced yet.
        self._admitted: FileVersion | None = None
        # These are the digest of a refused file and the reason. It is retried only after a reload, or after an upgrade
        # of the older load balancer that `_older_when_refused` describes.
        self._refused: tuple[str, str] = ("", "")
        self._older_when_refused = ""
        self._settled: tuple[object, ...] = ()  # In this situation, the file is known to need no proposal.

    def preview(self, file: FileVersion, enforces: bool) -> ReloadEffects | None:
        """Return what a reload of this file would do, or None while the log holds no configuration.

        Raises ConfigError or HostError if the file would be refused. This can take long, so call it in a thread."""
        state = self._consensus.state
        if state.files.get(self._lb.address) != file.shared.digest:
            if reason := _why_unsupported(state, file.shared):
                raise ConfigError(reason)
            self._require_possible(file.shared)
        try:
            edit, changes, _, after = at_once(self._plan_edit(state, file, enforces or state.enforced, leads=True))
        except (EditRefusedError, InvalidKeyError) as error:
            raise ConfigError(str(error)) from None
        if self._guard and after:
            self._guard.require_from_thread(state, after, file.pinned)
        return ReloadEffects(changes, edit.lagging) if state.config_in_log else None

    def admit(self, file: FileVersion, enforces: bool) -> ReloadEffects | None:
        """Do the same as `preview`, for a file that is being reloaded."""
        effects_of_reload = self.preview(file, enforces)
        self._admitted = file
        return effects_of_reload

    def step(self, state: ClusterState) -> None:
        """Report whether the file is in force."""
        file = self._current_file()
        if self._older_when_refused and self._older_when_refused != self._describe_older(state):
            self._refused, self._older_when_refused = ("", ""), ""
        self._loop_conditions.report(FILE_NOT_IN_FORCE.because(self._problem(state, file.shared)))

    def sync(self) -> Run:
        """Start to propose or store the file, if it has changed and that is possible now."""
        state, status, me, file = self._consensus.state, self._consensus.status(), self._lb.address, self._file
        digest, leads = file.shared.digest, status.leader == me
        situation = (digest, state.files.get(me), state.revision, state.enforced, leads)
        if situation == self._settled or self._refused[0] == digest:
            return None
        if not status.quorum or status.learner:
            return None
        if state.why_unsupported(CONFIGURATION_SINCE) or me not in state.load_balancers:
            return None
        # Only the leader puts the first configuration into the log. It waits until every connected load balancer has
        # announced itself, because one that has not may run an older version.
        all_announced = status.connected <= set(state.load_balancers)
        if not state.config_in_log and not (leads and state.leader == me and all_announced):
            return None
        if is_due(state, me, file.shared, leads=leads):
            return self._propose_file(file)
        if not self._loaded.has(file):
            return self._loaded.keep(file, digest)
        self._settled = situation
        self._started_with = file  # If a recovery makes the log forget this file, its edits must not count again.
        return None

    def _current_file(self) -> FileVersion:
        """Return the file that this load balancer announces. A reload gives a refused file another try."""
        shared, admitted = self._lb.me.shared, self._admitted
        if admitted and admitted.shared.digest == shared.digest:
            self._file = admitted
            self._admitted = None
            self._refused = ("", "")
            self._settled = ()
        elif self._file.shared.digest != shared.digest:
            self._file = FileVersion(shared)
            self._refused = ("", "")
        return self._file

    def _describe_older(self, state: ClusterState) -> str:
        """Name the first load balancer whose version is older than this one's, or return an empty string."""
        return state.why_unsupported(parse_version(self._lb.me.version))

    def _problem(self, state: ClusterState, file: SharedConfig) -> str:
        """Return why the file is not in force, or which check command it lacks. The text is empty if all is well."""
        refused_digest, refusal = self._refused
        reason = refusal if refused_digest == file.digest else _why_unsupported(state, file)
        if reason:
            return f"lb.toml is not in force: {reason}"
        if foreign := state.shared.commands - file.commands:
            program = program_of(min(foreign))
            return f"a check runs {program!r}, and a load balancer runs only commands of its own lb.toml: add it"
        return ""

    def _plan_edit(
        self, state: ClusterState, file: FileVersion, enforced: bool, leads: bool
    ) -> Steps[tuple[FileEdit, tuple[str, ...], list[Change], SharedConfig | None]]:
        """Return the edit, a line for each entry that it changes, its parts for the log, and the result of a change.

        Raises EditRefusedError or InvalidKeyError."""
        me, previous = self._lb.address, self._loaded.versions
        if replaces_all(state, file.shared, enforced):
            edit = FileEdit(replacement(state, me, file.shared, previous) if leads else None)
        else:
            edit = yield from merge_file(state, me, file, previous, self._started_with)
        if edit.change is None:
            return edit, (), [Change(FILE)], None
        try:
            preview, pieces = yield from self._prepare(edit.change)
        except InvalidKeyError as error:
            if not edit.lagging:
                raise
            raise EditRefusedError(
                f"{error} (the edit was merged with changes made elsewhere in {join_some(edit.lagging, 3)}:"
                " gale-ctl config export shows them)"
            ) from None
        return edit, effects(state, preview), pieces, preview.shared

    async def _propose_file(self, file: FileVersion) -> None:
        """Propose the file once. If the outcome is unknown, or another change came first, the next step tries again."""
        me, digest = self._lb.address, file.shared.digest
        async with self._lock:
            state, leads = self._consensus.state, self._lb.leads
            if not (is_due(state, me, file.shared, leads=leads) and (state.config_in_log or leads)):
                return
            try:
                edit, changes, pieces, after = await run_steps(self._plan_edit(state, file, state.enforced, leads))
                if self._guard and after:
                    await self._guard.require_named(state, after, file.pinned)
            except (EditRefusedError, InvalidKeyError, ConfigError) as error:
                self._refused, self._older_when_refused = (digest, str(error)), self._describe_older(state)
                return
            await self._loaded.keep(file, state.files.get(me))
            command = Configure(0, edit.change or Change(FILE), file=digest, edited=edit.change is not None)
            with suppress(ConsensusError):
                if isinstance(await self._propose(command, pieces), Applied) and state.config_in_log:
                    _log_outcome(changes, () if me in state.files else edit.lagging)


def _log_outcome(changes: tuple[str, ...], ignored: tuple[str, ...]) -> None:
    """Log what an edit has changed, or the entries in which a new load balancer's first file was ignored."""
    if changes:
        log.info("the edit of lb.toml is in force", changed=listed(changes))
    elif ignored:
        log.warning(
            "lb.toml differs from the cluster's configuration, which stays as it is: the first file of a new load"
            " balancer changes nothing",
            differs_in=join_some(ignored),
        )


def _why_unsupported(state: ClusterState, file: SharedConfig) -> str:
    """Return why an older load balancer keeps this file from taking effect, or an empty string."""
    reason = state.why_unsupported(CONFIGURATION_SINCE, "this configuration")
    waits = state.config_in_log or (reason and (announced(file, state.members).abridged or file.has_ipv6_only_nodes))
    return reason if waits else ""
