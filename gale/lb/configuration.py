"""Puts changes of the shared configuration into the log: this load balancer's edited file, and operators' commands."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from gale.codec.changes import parts
from gale.core.commands import Barrier, Configure, Given
from gale.core.log_limits import announced
from gale.core.operator_commands import WHO_MAX, WHY_MAX
from gale.core.outcome import Applied, Outcome, Rejected
from gale.core.services.change import FILE, Change, Changed
from gale.core.services.keys import InvalidKeyError, first_version, require
from gale.core.services.owners import Preview, as_in_file, file_is_command, previewing, why_not_now
from gale.core.services.rules import Reserved
from gale.core.shared import SharedConfig
from gale.core.state import ClusterState
from gale.core.steps import Steps, at_once
from gale.core.versions import CONFIGURATION_SINCE, parse_version
from gale.errors import ConfigError, ConsensusError, HostError
from gale.lb.controller import Controller
from gale.lb.feature import Feature
from gale.slices import stepwise

PROBLEM = "configuration"


class Configurator(Feature):
    """`require_possible` raises ConfigError or HostError for entries with which this machine would not start."""

    def __init__(
        self,
        controller: Controller,
        reserved: Reserved,
        require_possible: Callable[[SharedConfig], object] = lambda _: None,
    ) -> None:
        self._require_possible = require_possible
        self._controller, self._consensus, self._reserved = controller, controller.consensus, reserved
        self._started_with = controller.me.shared.digest
        self._turn = asyncio.Lock()  # the log collects the parts of one change for each load balancer
        self._task: asyncio.Task[None] | None = None
        self._refused: tuple[str, str] = ("", "")  # digest of a file, and why; it waits for the next reload
        self._settled: tuple[object, ...] = ()  # for this, the file needs no proposal

    async def change(self, change: Change, given: Given, dry_run: bool = False) -> Changed | Rejected:
        """Raises ConsensusError if the outcome is unknown. The change may then be repeated."""
        async with self._turn:
            if reason := self._consensus.state.too_old(CONFIGURATION_SINCE):
                return Rejected(reason)
            # The state here may be behind. But the log itself refuses a change that is based on an old revision.
            leads = self._controller.leads and self._consensus.status().quorum
            if not (leads and 0 < change.base == self._consensus.state.revision):
                await self._consensus.propose(Barrier(self._controller.clock.wall_ms()))
            state = self._consensus.state
            if reason := why_not_now(state, change):
                return Rejected(reason)
            change = as_in_file(state, change)
            try:
                preview, pieces = await stepwise(self._preparing(change))
                if change.size > len(change.remove):
                    self._require_possible(replace(change.shared, floating=preview.shared.floating))
                if dry_run or not preview.changed:
                    return Changed(state.revision, preview.differences)
                command = Configure(0, change, given=Given(given.who[:WHO_MAX], given.why[:WHY_MAX]))
                outcome = await self._propose(command, pieces)
                if isinstance(outcome, Rejected):
                    return outcome
                # The first attempt's outcome may have been lost, and its repetition counts as applied.
                if outcome == Applied() and (await stepwise(self._preparing(change)))[0].changed:
                    raise ConsensusError("another change came between: gale-ctl config history shows what was taken")
            except (InvalidKeyError, ConfigError, HostError) as error:
                return Rejected(str(error))
            return Changed(self._consensus.state.revision, preview.differences)

    def admit(self, file: SharedConfig) -> None:
        """Before a reload, in its thread. Raises ConfigError if the log would refuse the file."""
        state = self._consensus.state
        if state.files.get(self._controller.address) != file.digest:
            if reason := _too_new(state, file):
                raise ConfigError(reason)
            self._require_possible(file)
            try:
                at_once(self._preparing(Change.to(FILE, file)))
            except InvalidKeyError as error:
                raise ConfigError(str(error)) from None
        self._refused, self._settled = ("", ""), ()

    def step(self, state: ClusterState) -> None:
        file, me, status = self._controller.me.shared, self._controller.address, self._consensus.status()
        if problem := self._problem(state, file):
            self._controller.problems.begin(PROBLEM, problem)
        else:
            self._controller.problems.end(PROBLEM)
        leads, busy = status.leader == me, self._task and not self._task.done()
        situation = (file.digest, state.files.get(me), state.revision, state.enforced, leads)
        if busy or situation == self._settled or self._refused[0] == file.digest or not status.quorum or status.learner:
            return
        if state.too_old(CONFIGURATION_SINCE) or me not in state.load_balancers:
            return
        # A load balancer that has not announced itself may be an older one.
        if not state.revision and not (leads and state.leader == me and status.connected <= set(state.load_balancers)):
            return
        edited = file_is_command(state, me, file, leads=leads, reloaded=file.digest != self._started_with)
        if edited or state.files.get(me) != file.digest:
            change = Change.to(FILE, file) if edited or not state.revision else Change(FILE)
            command = Configure(0, change, file=file.digest, edited=edited)
            self._task = asyncio.get_running_loop().create_task(self._propose_file(command))
        else:
            self._settled = situation

    def close(self) -> None:
        if self._task:
            self._task.cancel()

    def _problem(self, state: ClusterState, file: SharedConfig) -> str:
        if reason := self._refused[1] if self._refused[0] == file.digest else _too_new(state, file):
            return f"lb.toml is not in force: {reason}"
        if foreign := state.shared.commands - file.commands:
            return (
                f"a check runs {min(foreign)[0]!r}, and a load balancer runs only commands of its own lb.toml: add it"
            )
        return ""

    async def _propose_file(self, command: Configure) -> None:
        async with self._turn:
            with suppress(ConsensusError):  # the next step tries again
                try:
                    _, pieces = await stepwise(self._preparing(command.change))
                    await self._propose(command, pieces)
                except InvalidKeyError as error:
                    self._refused = (command.file, str(error))

    def _preparing(self, change: Change) -> Steps[tuple[Preview, list[Change]]]:
        state = self._consensus.state
        preview, pieces = (yield from previewing(state, change, self._reserved)), []
        for piece in parts(change, limited=len(self._controller.me.members) > 1):
            if state.revision and state.too_old(parse_version(self._controller.me.version)):
                reason = state.too_old(first_version((piece.health, piece.services, piece.floating, piece.nodes)))
                require(not reason, change.owner, None, reason.replace("this order", "one of these keys"))
            pieces.append(piece)
            yield
        return preview, pieces

    async def _propose(self, command: Configure, pieces: list[Change]) -> Outcome:
        for part, piece in enumerate(pieces):
            time_ms, more = self._controller.clock.wall_ms(), part + 1 < len(pieces)
            outcome = await self._consensus.propose(
                replace(command, time_ms=time_ms, change=piece, part=part, more=more)
            )
            if isinstance(outcome, Rejected):
                break
        return outcome


def _too_new(state: ClusterState, file: SharedConfig) -> str:
    """Why the file cannot come into force while an older load balancer is there."""
    reason = state.too_old(CONFIGURATION_SINCE)
    waits = state.revision or (reason and announced(file, state.members).abridged)
    return reason.replace("this order", "this configuration") if waits else ""
