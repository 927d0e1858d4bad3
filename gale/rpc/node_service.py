"""The gRPC service that nodes call: configuration and health checks.

The address of a node is the source address of its connection. With TLS its name must be that of its certificate.
"""

import asyncio
from collections.abc import AsyncIterator, Collection, Iterable
from dataclasses import replace
from functools import cache
from typing import Protocol

import grpc

import gale
from gale.config.reading import SERVICES_MAX
from gale.contracts import NodeGate
from gale.core.names import is_name
from gale.core.services.listed_node import own_address6
from gale.core.state import NodeInfo
from gale.net.rate_limit import CHECKS_BURST, CHECKS_PER_S, RateLimiter
from gale.net.tls import Identity
from gale.rpc.auth import caller, peer_address
from gale.rpc.v1 import node_pb2 as pb
from gale.rpc.v1 import node_pb2_grpc as services
from gale.types import NodeStatus

REASON_MAX = 200
KEY_MAX = 64


class ListenerInfo(Protocol):
    """The fields of gale.dataplane.settings.Listener that nodes need."""

    @property
    def service(self) -> str: ...
    @property
    def address(self) -> str: ...
    @property
    def port(self) -> int: ...
    @property
    def protocol(self) -> str: ...
    @property
    def target_port(self) -> int: ...
    @property
    def mode(self) -> str: ...
    @property
    def tunnel(self) -> int: ...


class KeyExchange(Protocol):
    """For nodes that change their WireGuard keys."""

    def offer(self, node: str, address: str, key: str) -> tuple[str, bool]:
        """As gale.lb.wireguard.LoadBalancerWireGuard.offer."""
        ...


class NodeApi(services.NodeServiceServicer):
    """`addresses`: the private addresses of this load balancer, IPv4 and IPv6."""

    def __init__(
        self,
        load_balancer: str,
        gate: NodeGate,
        listeners: Iterable[ListenerInfo] = (),
        addresses: Collection[str] = (),
        keys: KeyExchange | None = None,
    ) -> None:
        self._load_balancer = load_balancer
        self._keys = keys
        self._gate = gate
        self._node_setup: object = None
        self.renew(listeners, addresses)

    def renew(self, listeners: Iterable[ListenerInfo], addresses: Collection[str]) -> None:
        """Replace the listeners. If nodes must prepare otherwise (l2, l3), each stream ends after its next check."""
        offered = tuple(listeners)
        self._services = cache(lambda: resolved_services(offered))
        self._addresses = addresses
        direct = {(each.service, each.address, each.mode, each.tunnel) for each in offered if each.mode != "l4"}
        if (direct, addresses) != self._node_setup:
            self._node_setup = direct, addresses

    async def GetConfig(self, request: pb.GetConfigRequest, context: grpc.aio.ServicerContext) -> pb.GetConfigResponse:
        policy = self._gate.policy()
        return pb.GetConfigResponse(
            version=gale.__version__,
            load_balancer=self._load_balancer,
            interval_ms=policy.checks_timeout_ms // 3,
            checks_timeout_ms=policy.checks_timeout_ms,
            checks_before_routing=policy.checks_before_routing,
            services=self._services(),
            addresses=self._addresses,
        )

    async def Checks(self, _: AsyncIterator[pb.Check], context: grpc.aio.ServicerContext) -> None:
        """Read and answer checks. Generators would take another kilobyte of memory for each node."""
        address, who, pace = peer_address(context.peer()), caller(context), RateLimiter(CHECKS_PER_S, CHECKS_BURST)
        timeout_ms, told_of = self._gate.policy().checks_timeout_ms, self._node_setup
        told, info, answered = pb.Check(), None, None
        while (check := await context.read()) is not grpc.aio.EOF:
            if delay_s := pace.delay_s(asyncio.get_running_loop().time()):
                await asyncio.sleep(delay_s)
            quiet, check.quiet = check.quiet, False
            if info is None or check != told:
                told, info = check, await _validated_info(check, address, who, context)
            if check.condition == pb.CONDITION_GOODBYE:
                await context.write(_reply(await self._gate.goodbye(info)))
                return
            standing = self._gate.check(info, check.condition == pb.CONDITION_SERVING, one_line(check.reason))
            if self._keys:
                accepted, renew = self._keys.offer(info.id, info.address, check.next_key[:KEY_MAX])
                standing = replace(standing, accepted_key=accepted, renew_key=renew)
            if not quiet or standing != answered:
                await context.write(_reply(standing))
                answered = standing
            if self._gate.policy().checks_timeout_ms != timeout_ms or self._node_setup is not told_of:
                return  # the node fetches the new configuration


async def _validated_info(
    check: pb.Check, address: str, who: Identity | None, context: grpc.aio.ServicerContext
) -> NodeInfo:
    """The node's description of itself. Aborts the stream if it is invalid or of another node."""
    if who and who.name != check.node:
        reason = f"node name {check.node[:64]!r}: the certificate is for {who}"
        await context.abort(grpc.StatusCode.PERMISSION_DENIED, reason)
    try:
        return node_info(check, address)
    except ValueError as error:
        await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(error))
        raise  # not reached: abort raises


def _reply(standing: NodeStatus) -> pb.CheckReply:
    return pb.CheckReply(
        phase=standing.phase,
        refusal=standing.refusal,
        lacks=standing.lacks,
        flows=standing.flows,
        accepted_key=standing.accepted_key,
        renew_key=standing.renew_key,
        proxy_ports=standing.proxy_ports,
    )


def one_line(text: str) -> str:
    """Text from outside, shortened and without control characters."""
    return "".join(sign if sign.isprintable() else " " for sign in text[:REASON_MAX])


def resolved_services(listeners: Iterable[ListenerInfo]) -> list[pb.ResolvedService]:
    """The listeners, grouped by service and mode."""
    services: dict[tuple[str, str], pb.ResolvedService] = {}
    for listener in listeners:
        service = services.setdefault(
            (listener.service, listener.mode),
            pb.ResolvedService(
                name=listener.service,
                port=listener.port,
                target_port=listener.target_port,
                mode=listener.mode,
                tunnel=f"ipv{listener.tunnel}",
            ),
        )
        for value, values in ((listener.address, service.addresses), (listener.protocol, service.protocols)):
            if value not in values:
                values.append(value)
    return list(services.values())


def node_info(check: pb.Check, address: str) -> NodeInfo:
    """Validate a check. Raises ValueError with the reason."""
    if not is_name(check.node):
        raise ValueError(
            f"node name {check.node[:64]!r}: 1 to 64 letters, digits, dots, dashes and underscores are allowed"
        )
    if not 1 <= check.weight <= 1_000:
        raise ValueError(f"weight {check.weight}: 1 to 1000 is allowed")
    if not 1 <= check.reports_to <= 7:
        raise ValueError(f"reports_to {check.reports_to}: 1 to 7 load balancers are allowed")
    if len(check.services) > SERVICES_MAX or not all(map(is_name, check.services)):
        raise ValueError(
            f"services: at most {SERVICES_MAX} names of letters, digits, dots, dashes and underscores are allowed"
        )
    if check.condition not in (pb.CONDITION_SERVING, pb.CONDITION_NOT_SERVING, pb.CONDITION_GOODBYE):
        raise ValueError(f"condition {check.condition}: SERVING, NOT_SERVING or GOODBYE is allowed")
    if not address:
        raise ValueError("checks are taken over IPv4 only")
    services, address6 = tuple(check.services), _address6(check.address6)
    return NodeInfo(
        check.node,
        address,
        check.weight,
        services,
        check.reports_to,
        address6,
        check.leaving,
        backup=check.backup,
    )


def _address6(text: str) -> str:
    """In the one form that addresses are compared in; empty stays empty. Raises ValueError."""
    if not text:
        return ""
    try:
        return own_address6(text)
    except ValueError as error:
        raise ValueError(f"address6 {text[:64]!r}: {error}") from None
