"""Ends a service's flows to a member that has failed its check, while the machine goes on serving other services."""

import asyncio
from collections.abc import Callable, Mapping

import structlog

from gale.contracts import FlowTable
from gale.errors import DataplaneError, HostError
from gale.lb.problems import Problems

log = structlog.get_logger()

RETRY_S = 2.0


class FailedMembers:
    """One walk through the flow table serves all members that have failed since the last one."""

    def __init__(self, table: Callable[[], FlowTable], problems: Problems) -> None:
        self._table, self._problems = table, problems
        self._failed: Mapping[str, frozenset[int]] = {}
        self._due = set[tuple[str, int]]()
        self._walked = set[tuple[str, int]]()
        self._walk: asyncio.Task[None] | None = None

    def heed(self, failed: Mapping[str, frozenset[int]]) -> None:
        """`failed`: View.failed, once the maps give these members no new flows."""
        if failed is not self._failed:
            members = {(service, number) for service, numbers in failed.items() for number in numbers}
            new = {(service, number) for service, number in members if number not in self._failed.get(service, ())}
            self._failed, self._due = failed, self._due & members | new
            self._walked &= members  # a member that is back keeps its new flows
        if self._due and (self._walk is None or self._walk.done()):
            self._walked, self._due = self._due, set()
            self._walk = asyncio.get_running_loop().create_task(self._cut_off())

    async def _cut_off(self) -> None:
        while True:
            try:
                if flows := await self._table().cut_off(self._walked):
                    log.info("flows to failed members are reset", members=len(self._walked), flows=flows)
                return self._problems.end("flows")
            except (DataplaneError, HostError, OSError) as error:
                self._problems.begin("flows", f"flows to failed members are not reset: {error}")
                await asyncio.sleep(RETRY_S)
