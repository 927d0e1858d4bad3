"""Implements the calls that create, list and revoke the tokens with which machines join the cluster."""

import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime

import grpc

from gale.contracts import Operator
from gale.core import commands as c
from gale.core.join_tokens import why_invalid
from gale.core.state import JoinToken
from gale.rpc.audit import author_of_call, catch_up, commit
from gale.rpc.v1 import api_pb2 as pb
from gale.types import JoinPoint

NO_AUTHORITY = (
    "this load balancer issues no certificates, because its lb.toml has no tls.ca_key: tokens need a cluster that"
    " gale-ctl cluster init has made"
)


@dataclass(frozen=True)
class JoinTokenMethods:
    """JoinTokenMethods serves the calls for tokens. `_join_point` is None if this load balancer admits no machines."""

    _operator: Operator
    _join_point: Callable[[], JoinPoint] | None

    async def CreateJoinToken(
        self, request: pb.CreateJoinTokenRequest, context: grpc.aio.ServicerContext
    ) -> pb.CreateJoinTokenResponse:
        if self._join_point is None:
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, NO_AUTHORITY)
            raise AssertionError  # not reached: abort raises
        author = author_of_call(context, request.why, self._operator.address)
        command = c.AddJoinToken(0, request.id, request.role, request.digest, request.for_ms, author)
        if reason := why_invalid(command):
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, reason)
        await commit(self._operator, command, context)
        point, token = self._join_point(), self._operator.state.join_tokens[request.id]
        return pb.CreateJoinTokenResponse(
            token=_status(request.id, token), authority=point.authority, address=point.address
        )

    async def GetJoinTokens(
        self, request: pb.GetJoinTokensRequest, context: grpc.aio.ServicerContext
    ) -> pb.GetJoinTokensResponse:
        tokens = sorted(self._operator.state.join_tokens.items(), key=lambda item: item[1].expires_ms)
        now_ms = time.time() * 1_000
        return pb.GetJoinTokensResponse(
            tokens=[_status(id_, token) for id_, token in tokens if token.expires_ms > now_ms]
        )

    async def RevokeJoinToken(
        self, request: pb.RevokeJoinTokenRequest, context: grpc.aio.ServicerContext
    ) -> pb.RevokeJoinTokenResponse:
        command = c.RevokeJoinToken(0, request.id, author_of_call(context, request.why, self._operator.address))
        if reason := why_invalid(command):
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, reason)
        await catch_up(self._operator, context)
        known = request.id in self._operator.state.join_tokens
        if known:
            await commit(self._operator, command, context)
        return pb.RevokeJoinTokenResponse(revoked=known)


def _status(id_: str, token: JoinToken) -> pb.JoinTokenStatus:
    expires = datetime.fromtimestamp(token.expires_ms / 1_000, UTC)
    return pb.JoinTokenStatus(id=id_, role=token.role, expires=expires.isoformat(timespec="seconds"))
