"""The calls that change the cluster's configuration, export it, and tell its history."""

import asyncio
import json
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from typing import Any

import grpc

from gale.config import EffectiveConfig
from gale.contracts import ConfigChanges, Operator
from gale.core.outcome import Rejected
from gale.core.redaction import redact_record
from gale.core.services.change import FILE, OPERATOR, Change, change_of
from gale.core.services.owners import undo
from gale.errors import ConfigError, ConsensusError
from gale.rpc.audit import author_of_call, catch_up
from gale.rpc.client import TABLES_MAX, TOO_LONG
from gale.rpc.management.reload_preview import file_text, preview_reload
from gale.rpc.management.review import AskHosts, answer, review_of
from gale.rpc.management.status import rfc3339
from gale.rpc.v1 import api_pb2 as pb

RECEIVED_WITHIN_S = 20.0


class ConfigurationMethods:
    def __init__(
        self,
        operator: Operator,
        changes: ConfigChanges,
        effective_config: Callable[[], EffectiveConfig],
        ask_hosts: AskHosts,
    ) -> None:
        self._operator, self._changes, self._effective_config = operator, changes, effective_config
        self._ask_hosts = ask_hosts
        self._large_calls = asyncio.Semaphore(2)  # each can take megabytes, and a thread

    async def ApplyConfig(
        self, pieces: AsyncIterator[pb.ApplyConfigRequest], context: grpc.aio.ServicerContext
    ) -> pb.ConfigChanged:
        async with self._large_calls:
            try:
                request = await asyncio.wait_for(_joined(pieces), RECEIVED_WITHIN_S)
                change = await asyncio.to_thread(requested_change, request)
            except TimeoutError:
                await context.abort(grpc.StatusCode.INVALID_ARGUMENT, f"end the request within {RECEIVED_WITHIN_S:g} s")
            except ValueError as error:
                await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(error))
            return await self._change(change, request.why, request, context)

    async def UndoConfig(self, request: pb.UndoConfigRequest, context: grpc.aio.ServicerContext) -> pb.ConfigChanged:
        await catch_up(self._operator, context)
        state = self._operator.state
        try:
            change = undo(state, request.revision)
        except ValueError as error:
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, str(error))
        why = ", ".join(filter(None, (f"undoes revision {request.revision or state.revision}", request.why)))
        return await self._change(change, why, request, context)

    async def _change(
        self,
        change: Change,
        why: str,
        request: pb.ApplyConfigRequest | pb.UndoConfigRequest,
        context: grpc.aio.ServicerContext,
    ) -> pb.ConfigChanged:
        author, review = author_of_call(context, why, self._operator.address), review_of(request, self._ask_hosts)
        try:
            outcome = await self._changes.change(change, author, request.dry_run, review)
        except ConsensusError as error:
            await context.abort(grpc.StatusCode.ABORTED, str(error))
        if isinstance(outcome, Rejected):
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, outcome.reason)
            raise AssertionError  # not reached: abort raises
        return answer(outcome, request.dry_run, review)

    async def PreviewReload(
        self, pieces: AsyncIterator[pb.PreviewReloadRequest], context: grpc.aio.ServicerContext
    ) -> pb.ReloadPreview:
        async with self._large_calls:
            try:
                text = await asyncio.wait_for(file_text(pieces), RECEIVED_WITHIN_S)
                return await asyncio.to_thread(
                    preview_reload, text, self._operator, self._changes, self._effective_config()
                )
            except TimeoutError:
                reason = f"end the request within {RECEIVED_WITHIN_S:g} s"
            except ConfigError as error:
                reason = str(error)
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, reason)
            raise AssertionError  # not reached: abort raises

    async def ExportConfig(
        self, request: pb.ExportConfigRequest, context: grpc.aio.ServicerContext
    ) -> pb.ExportConfigResponse:
        state, own = self._operator.state, self._effective_config().own_tables
        if not state.config_in_log:
            reason = "the log has no configuration yet: that takes a leader, and version 0.4 on all load balancers"
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, reason)

        def tables() -> dict[str, Any]:
            if request.owner:
                owned = state.owners[request.owner].tables() if request.owner in state.owners else {}
                left_out = ("public_interface", "" if request.owner == FILE else "node_health")
                return {name: table for name, table in owned.items() if name not in left_out}
            shared = state.shared.tables()
            return {**own, **shared, **{name: own[name] | shared[name] for name in own.keys() & shared.keys()}}

        async with self._large_calls:
            text = await asyncio.to_thread(lambda: json.dumps(tables()))
        return pb.ExportConfigResponse(revision=state.revision, tables=text, owners=sorted(state.owners))

    async def GetConfigHistory(
        self, request: pb.GetConfigHistoryRequest, context: grpc.aio.ServicerContext
    ) -> pb.GetConfigHistoryResponse:
        revisions = [
            pb.ConfigRevision(
                revision=each.number,
                time=rfc3339(each.time_ms),
                owner=each.owner,
                who=each.who,
                why=each.why,
                summary=redact_record(each.summary),
            )
            for each in self._operator.state.history
        ]
        return pb.GetConfigHistoryResponse(revisions=revisions)


async def _joined(pieces: AsyncIterator[pb.ApplyConfigRequest]) -> pb.ApplyConfigRequest:
    """Raises ValueError."""
    first, text = None, bytearray()
    async for piece in pieces:
        first = first or piece
        text += piece.tables.encode()
        if len(text) > TABLES_MAX:
            raise ValueError(TOO_LONG)
    request = first or pb.ApplyConfigRequest()
    request.tables = text.decode()
    return request


def requested_change(request: pb.ApplyConfigRequest) -> Change:
    """Raises ValueError."""
    try:
        # A call that was cut off after an empty first message must not prune everything.
        tables = json.loads(request.tables) if request.tables or request.prune else {}
        json.dumps(tables, ensure_ascii=False).encode()  # JSON can name halves of characters, which the log cannot hold
    except (ValueError, RecursionError):
        tables = None
    if not isinstance(tables, dict):
        raise ValueError('tables: write a JSON object, such as {"service": [{"name": "web", "port": 80}]}')
    for label in request.remove:
        if label.partition(" ")[0] not in ("service", "node", "floating_address"):
            raise ValueError(f'remove {label[:80]!r}: write "service NAME", "node NAME" or "floating_address ADDRESS"')
    change = change_of(tables, request.owner or OPERATOR, request.prune)
    return replace(change, remove=tuple(request.remove), base=request.if_revision)
