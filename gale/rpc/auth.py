"""Authorises gRPC calls by the role in the client certificate, and limits their rate.

A caller without a certificate has only the rights of a node, unless it is a user of this machine whom local_users.py
admits.
"""

import asyncio
import ssl
from collections.abc import Awaitable, Callable, Container, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from functools import lru_cache
from typing import Any
from urllib.parse import unquote

import grpc

from gale.errors import ErrorKind
from gale.linux.netlink.socket_owner import Endpoint
from gale.net.identities import Identity, Role
from gale.net.rate_limit import Limits, Sources
from gale.net.released_texts import kind_of_refusal
from gale.net.tls import Credentials, identity
from gale.rpc.client import KIND
from gale.rpc.handshake_failures import HandshakeFailures
from gale.rpc.local_users import REMOTE, LocalUsers
from gale.rpc.relay import relayed_peers
from gale.runtime.log import Refusals

EVERYBODY = frozenset(Role)
ADMINS = frozenset({Role.OPERATOR, Role.LOAD_BALANCER})
NODES = frozenset({Role.NODE})
NOT_NODES = EVERYBODY - NODES
LOAD_BALANCERS = frozenset({Role.LOAD_BALANCER})
# These are the roles that may call each method. Only ADMINS may call a method that is not listed.
ALLOWED: Mapping[str, frozenset[Role]] = {
    "/gale.v1.NodeService/GetConfig": NODES,
    "/gale.v1.NodeService/Checks": NODES,
    "/gale.v1.NodeService/Sockets": NODES,
    "/gale.v1.ManagementService/GetClusterStatus": EVERYBODY,
    "/gale.v1.ManagementService/GetLocalStatus": EVERYBODY,
    "/gale.v1.ManagementService/GetCounters": EVERYBODY,
    "/gale.v1.ManagementService/GetFlows": NOT_NODES,
    "/gale.v1.ManagementService/GetTopClients": NOT_NODES,
    "/gale.v1.ManagementService/GetClientBans": NOT_NODES,
    "/gale.v1.ManagementService/CountFlows": NOT_NODES,
    "/gale.v1.ManagementService/GetFlowResets": NOT_NODES,
    "/gale.v1.ManagementService/Explain": NOT_NODES,
    "/gale.v1.ManagementService/GetServices": EVERYBODY,
    "/gale.v1.ManagementService/GetNode": EVERYBODY,
    "/gale.v1.ManagementService/GetConfiguration": EVERYBODY,
    "/gale.v1.ManagementService/GetConfigHistory": EVERYBODY,
    "/gale.v1.ManagementService/GetEvents": EVERYBODY,
    "/gale.v1.ManagementService/GetDraining": EVERYBODY,
    "/gale.v1.ManagementService/GetAddresses": EVERYBODY,
    "/gale.v1.ManagementService/GetWireGuardPeers": NOT_NODES,
    "/gale.v1.ManagementService/FollowFlows": LOAD_BALANCERS,
}

called_by_node: ContextVar[bool] = ContextVar("called_by_node", default=False)
"""This is true while the caller has only a node's rights. It must not learn the addresses of clients."""

SELF_CALL = ("gale-self-call", "1")
"""A call with this metadata only measures its wait (self_call.py), and is answered like one of an unknown method."""

REFUSED_AFTER_S = 0.5
HANDLER_FACTORIES = {
    (False, False): grpc.unary_unary_rpc_method_handler,
    (False, True): grpc.unary_stream_rpc_method_handler,
    (True, False): grpc.stream_unary_rpc_method_handler,
    (True, True): grpc.stream_stream_rpc_method_handler,
}


def caller(context: grpc.aio.ServicerContext) -> Identity | None:
    """Return the identity in the caller's certificate, or None without TLS. Raises ValueError if it names no role."""
    certificates = context.auth_context().get("x509_pem_cert")
    return _identity(certificates[0]) if certificates else None


@lru_cache(maxsize=1024)
def _identity(pem: bytes) -> Identity:
    return identity(ssl.PEM_cert_to_DER_cert(pem.decode()))


def peer_address(peer: str) -> str:
    """Return the address from gRPC's peer name "ipv4:ADDRESS:PORT", or an empty string for any other kind of peer."""
    return _endpoint(peer)[0]


def _endpoint(peer: str) -> Endpoint:
    """Return the address and port of a peer, also of one behind the relay of `tls.optional`."""
    kind, _, rest = unquote(relayed_peers.get(peer, peer)).partition(":")
    address, _, port = rest.rpartition(":")
    return (address, int(port)) if kind == "ipv4" else ("", 0)


@dataclass(frozen=True, slots=True)
class WithoutCertificate:
    """WithoutCertificate holds the rules for callers that have no certificate, at one TCP port."""

    # This is the "IP:PORT" that they connect to. gRPC does not report it, so each address needs its own server.
    address: str
    local_users: LocalUsers
    # These load balancers have no certificate until they are upgraded, and are trusted by their address meanwhile.
    peers_without_tls: Container[str] = ()

    async def why_untrusted(self, peer: str) -> str:
        """Describe a caller that may not give commands, with a remedy. The text is empty for one that may."""
        source = _endpoint(peer)
        if not source[0]:  # gRPC forgets the peer of a cancelled call.
            return "a caller whose address is unknown"
        if source[0] in self.peers_without_tls:
            return ""
        return await self.local_users.refusal(source, _endpoint(f"ipv4:{self.address}"))


def _plain_refusal(method: str, why_untrusted: str) -> str:
    """Return why a caller without a certificate may not call a method, or an empty string if it may.

    Other machines may report as nodes, but the other users of this one may not.
    """
    allowed = ALLOWED.get(method, ADMINS)
    if not why_untrusted or allowed == EVERYBODY or (allowed == NODES and why_untrusted == REMOTE):
        return ""
    return f"{method.rpartition('/')[2]} is not allowed for {why_untrusted}"


class AuthInterceptor(grpc.aio.ServerInterceptor):  # type: ignore[misc]
    """AuthInterceptor authorises and rate-limits every call of a server.

    A server with TLS passes `handshakes`, and the role in the caller's certificate must then allow the method. Calls
    without TLS follow the rules in `plain`. If that is None too, anybody may call any method.
    """

    def __init__(
        self,
        limits: Limits,
        handshakes: HandshakeFailures | None,
        refusals: Refusals,
        plain: WithoutCertificate | None = None,
        credentials: Credentials | None = None,
    ) -> None:
        self._credentials = credentials
        self._plain = plain
        self._sources = Sources(limits)
        self._handshakes = handshakes
        self._refusals = refusals
        self._handlers: dict[str, Any] = {}

    async def intercept_service(
        self, continuation: Callable[[Any], Awaitable[Any]], details: grpc.HandlerCallDetails
    ) -> Any:
        """Return the wrapped handler of a method. It is cached, because ten thousand nodes may call the same one."""
        if SELF_CALL in details.invocation_metadata:
            return None
        if details.method not in self._handlers:
            handler = await continuation(details)
            if handler is None:
                return None
            self._handlers[details.method] = self._admitting(details.method, handler)
        return self._handlers[details.method]

    def _admitting(self, method: str, handler: Any) -> Any:
        """Wrap a handler, so that it runs only after `_admit` has accepted the call."""
        kind = (handler.request_streaming, handler.response_streaming)
        behaviour = handler.unary_unary or handler.unary_stream or handler.stream_unary or handler.stream_stream

        async def admitted(request: Any, context: grpc.aio.ServicerContext) -> Any:
            source = await self._admit(method, context)
            tls, who, call = self._credentials, caller(context), asyncio.timeout(None)
            try:
                async with call:
                    if tls and who:
                        tls.open_calls[call] = who, source
                    return await behaviour(request, context)
            except TimeoutError:
                if call.expired():
                    await self._require_admitted(context, source)
                raise
            finally:
                if tls:
                    tls.open_calls.pop(call, None)
                self._sources.leave(source)

        return HANDLER_FACTORIES[kind](admitted, handler.request_deserializer, handler.response_serializer)

    async def _admit(self, method: str, context: grpc.aio.ServicerContext) -> str:
        """Authorise a call and wait until its rate limit allows it, or abort it.

        Return the source address, which the caller must pass to `Sources.leave` when the call ends.
        """
        source = peer_address(context.peer())
        if self._handshakes and not (self._plain and _is_plain(context)):
            self._handshakes.called(context.peer(), dict(context.invocation_metadata() or ()).get("user-agent"))
            if reason := _forbidden(method, context):
                await self._refuse(context, grpc.StatusCode.PERMISSION_DENIED, source, reason)
            who = caller(context)
            await self._require_admitted(context, source)
            called_by_node.set(who is not None and who.role is Role.NODE)
        elif self._plain:
            why_untrusted = await self._plain.why_untrusted(context.peer())
            if reason := _plain_refusal(method, why_untrusted):
                await self._refuse(context, grpc.StatusCode.PERMISSION_DENIED, source, reason)
            called_by_node.set(bool(why_untrusted))
        try:
            delay_s = self._sources.enter(source, asyncio.get_running_loop().time())
        except ValueError as error:
            await self._refuse(context, grpc.StatusCode.RESOURCE_EXHAUSTED, source, str(error))
        try:
            if delay_s:
                await asyncio.sleep(delay_s)
        except asyncio.CancelledError:
            self._sources.leave(source)
            raise
        return source

    async def _require_admitted(self, context: grpc.aio.ServicerContext, source: str) -> None:
        if self._credentials and (reason := self._credentials.why_revoked(caller(context), source)):
            await self._refuse(context, grpc.StatusCode.PERMISSION_DENIED, source, reason, kind_of_refusal("", reason))

    async def _refuse(
        self,
        context: grpc.aio.ServicerContext,
        code: grpc.StatusCode,
        source: str,
        reason: str,
        kind: ErrorKind = ErrorKind.OTHER,
    ) -> None:
        self._refusals.note(event="call refused", source=source, reason=reason)
        await asyncio.sleep(REFUSED_AFTER_S)  # slows down callers that retry at once
        await context.abort(code, reason, ((KIND, kind.value),))


def _is_plain(context: grpc.aio.ServicerContext) -> bool:
    """Return whether a call came without TLS through the relay. A server with TLS serves no other such call."""
    return context.peer() in relayed_peers and not context.auth_context().get("ssl_tls_version")


def _forbidden(method: str, context: grpc.aio.ServicerContext) -> str:
    """Return why a caller with TLS may not call a method, or an empty string if it may."""
    if context.auth_context().get("ssl_tls_version") != [b"TLSv1.3"]:
        return "TLS 1.3 only"
    try:
        who = caller(context)
    except ValueError as error:
        return str(error)
    allowed = ALLOWED.get(method, ADMINS)
    if who is None or who.role not in allowed:
        name = method.rpartition("/")[2]
        return f"{name} is not allowed for {who}: it needs a certificate with the role {' or '.join(sorted(allowed))}"
    return ""
