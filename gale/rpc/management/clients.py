"""The calls that ban clients, lift their bans, and list them."""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator
from itertools import chain, islice

import grpc

from gale.contracts import Operator
from gale.core.access.ban_table import NEVER_MS, ClientBan, shard_of
from gale.core.access.bans import bannable, in_parts, too_many
from gale.core.access.networks import network
from gale.core.commands import BanClients
from gale.core.operator_commands import BAN_MAX_MS, BAN_TOO_LONG
from gale.rpc.audit import author_of_call, catch_up, commit
from gale.rpc.management.configuration import RECEIVED_WITHIN_S
from gale.rpc.management.status import rfc3339
from gale.rpc.v1 import api_pb2 as pb
from gale.slices import in_slices

ANSWERED_MAX = 10  # networks of a call whose bans are in its answer


class ClientMethods:
    def __init__(self, operator: Operator) -> None:
        self._operator = operator
        self._listings = asyncio.Semaphore(2)  # each can take megabytes

    async def SetClientBans(
        self, pieces: AsyncIterator[pb.SetClientBansRequest], context: grpc.aio.ServicerContext
    ) -> pb.SetClientBansResponse:
        try:
            request = await asyncio.wait_for(_joined(pieces), RECEIVED_WITHIN_S)
            networks = {bannable(each): None async for each in in_slices(request.networks)}
        except TimeoutError:
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, f"end the request within {RECEIVED_WITHIN_S:g} s")
        except ValueError as error:
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(error))
        if len(networks) > 1 or not request.on:  # a single ban does not wait for a count that is exact
            await catch_up(self._operator, context)
        table, changed, by_shard = self._operator.state.bans, 0, defaultdict[int, list[str]](list)
        async for each in in_slices(networks):
            changed += (table.get(each) is None) == request.on
            by_shard[shard_of(each)].append(each)  # so each part replaces few shards
        if request.on and (reason := too_many(len(table) + changed)):
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, reason)
        author = author_of_call(context, request.why, self._operator.address)
        for part in in_parts(chain(*by_shard.values())):
            await commit(self._operator, BanClients(0, part, request.on, request.for_ms, author), context)
        table = self._operator.state.bans
        holding = {
            outer: ban
            async for each in in_slices(islice(networks, ANSWERED_MAX))
            for outer, ban in table.covering(each)
        }
        return pb.SetClientBansResponse(changed=changed, total=len(table), bans=map(_banned, holding, holding.values()))

    async def GetClientBans(
        self, request: pb.GetClientBansRequest, context: grpc.aio.ServicerContext
    ) -> pb.GetClientBansResponse:
        table = self._operator.state.bans
        try:
            chosen = table.covering(network(request.client)) if request.client else table.items()
        except ValueError as error:
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, f"{request.client[:64]!r}: {error}")
        answer, by_time = pb.GetClientBansResponse(total=len(table)), defaultdict[int, dict[str, ClientBan]](dict)
        async with self._listings:
            async for banned, ban in in_slices(chosen):
                by_time[ban.since_ms][banned] = ban
            newest = (item for time_ms in sorted(by_time, reverse=True) for item in sorted(by_time[time_ms].items()))
            async for banned, ban in in_slices(islice(newest, request.most or None)):
                answer.bans.append(_banned(banned, ban))
        return answer


async def _joined(pieces: AsyncIterator[pb.SetClientBansRequest]) -> pb.SetClientBansRequest:
    """Raises ValueError."""
    request = None
    async for piece in pieces:
        if request is None:
            request = piece
        else:
            request.networks.extend(each[:64] for each in piece.networks)
        if reason := too_many(len(request.networks)):
            raise ValueError(reason)
    if request is None or not request.networks:
        raise ValueError("name an address or a network")
    if request.for_ms > BAN_MAX_MS:
        raise ValueError(BAN_TOO_LONG)
    return request


def _banned(banned: str, ban: ClientBan) -> pb.BannedClient:
    until = None if ban.until_ms == NEVER_MS else rfc3339(ban.until_ms)
    return pb.BannedClient(network=banned, since=rfc3339(ban.since_ms), until=until, who=ban.who, why=ban.why)
