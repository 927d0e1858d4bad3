"""Proposes commands in the background, one at a time. A lost one is made again, because its cause remains."""

import asyncio
from collections.abc import Callable

import structlog

from gale.contracts import Consensus
from gale.core.commands import Command
from gale.core.outcome import Outcome
from gale.errors import ConsensusError

log = structlog.get_logger()


class Proposer:
    """`decided` gets each command that was committed, and its outcome."""

    def __init__(self, consensus: Consensus, decided: Callable[[Command, Outcome], None]) -> None:
        self._consensus, self._decided = consensus, decided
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
