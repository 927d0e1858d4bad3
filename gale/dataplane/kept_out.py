"""Ends the l4 flows of clients that are kept out. Their packets are dropped already, but nodes would go on sending."""

import asyncio
from functools import cache

import structlog

from gale.dataplane.flows.admin import FlowAdmin
from gale.dataplane.flows.table import TableSlice
from gale.dataplane.maps import Maps
from gale.errors import DataplaneError, HostError

log = structlog.get_logger()

REST_S = 1.0  # between two walks through the flow table, however many bans come


class KeptOutFlows:
    def __init__(self, maps: Maps, flows: FlowAdmin) -> None:
        self._maps, self._flows = maps, flows
        self._walk: asyncio.Task[None] | None = None

    def heed(self) -> None:
        if self._maps.access.tightened and (self._walk is None or self._walk.done()):
            self._walk = asyncio.get_running_loop().create_task(self._end())

    def close(self) -> None:
        if self._walk:
            self._walk.cancel()

    async def _end(self) -> None:
        access, failure = self._maps.access, ""
        while access.tightened:
            access.tightened = False
            try:
                if flows := await self._flows.end_where(self._kept_out):
                    log.info("flows of banned or denied clients are ended", flows=flows)
            except (DataplaneError, HostError, OSError) as error:
                if str(error) != failure:
                    log.warning("flows of banned or denied clients are not ended yet", reason=str(error))
                access.tightened, failure = True, str(error)
            await asyncio.sleep(REST_S)

    def _kept_out(self, part: TableSlice, indexes: list[int]) -> list[int]:
        lists, listeners, admits = self._maps.directory.lists, part.column("listener"), cache(self._maps.access.admits)
        return [at for at in indexes if not admits(part.client(at).to_bytes(16), lists.get(listeners[at], 0))]
