"""Proposes commands in the background, one at a time."""

import asyncio
from collections.abc import Callable

import structlog

from gale.contracts import Consensus
from gale.core.state.commands import Command
from gale.core.state.outcome import Outcome
from gale.errors import ConsensusError
from gale.lb.loop.state_in_force import StateInForce

log = structlog.get_logger()


class Proposer:
    """A Proposer commits one command at a time, and calls `decided` with the command and its outcome.

    It does not retry. If a proposal is lost, its cause remains, so the caller makes it again in a later step.
    """

    def __init__(self, consensus: Consensus | StateInForce, decided: Callable[[Command, Outcome], None]) -> None:
        self._consensus = consensus
        self._decided = decided
        self._task: asyncio.Task[None] | None = None

    @property
    def idle(self) -> bool:
        return self._task is None or self._task.done()

    def propose(self, command: Command) -> None:
        self._task = asyncio.get_running_loop().create_task(self._commit(command))

    async def _commit(self, command: Command) -> None:
        try:
            self._decided(command, await self._consensus.propose(command))
        except ConsensusError as error:
            log.warning("proposal failed and will be retried", command=type(command).__name__, reason=str(error))
