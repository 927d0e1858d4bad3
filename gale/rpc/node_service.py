"""Implements the gRPC service that nodes call to fetch their settings and to report their health.

A node's address is the source address of its connection. With TLS, its name must match its certificate.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from functools import cache
from typing import TYPE_CHECKING, Protocol

import grpc

import gale
from gale.config.reading import SERVICES_MAX
from gale.contracts import AgentGate, NodeGate
from gale.core.admin.admissions import Caller
from gale.core.config.keys import node_address6
from gale.core.flows.sockets import SocketQuery, SocketReport
from gale.core.state.cluster_state import ClusterState, NodeInfo
from gale.core.text.host_port import host_of
from gale.core.text.names import is_name
from gale.net.rate_limit import CHECKS_BURST, CHECKS_PER_S, REPORT_PARTS_PER_S, RateLimiter
from gale.rpc.auth import caller, peer_address
from gale.rpc.client import PROOF
from gale.rpc.socket_messages import query_message, report_of
from gale.rpc.v1 import node_pb2 as pb
from gale.rpc.v1 import node_pb2_grpc as services
from gale.types import NodeStatus

if TYPE_CHECKING:
    from gale.net.known_peers import KnownPeers

REASON_MAX = 200
KEY_MAX = 64


class ListenerInfo(Protocol):
    """ListenerInfo has the fields of the data plane's `Listener` that nodes need."""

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
    """KeyExchange handles the key changes of nodes in gale's WireGuard network."""

    def offer(self, node: str, address: str, key: str) -> tuple[str, bool]:
        """Offer a node's next key. Return the key that is accepted, and whether the node should create a new one."""
        ...


class TunnelPrefixes(Protocol):
    """TunnelPrefixes has the prefixes of `forwarding.tunnel_source`, and learns which nodes accept them."""

    prefixes: tuple[str, ...]

    def note_check(self, address: str, accepted: Sequence[str]) -> None: ...


class SocketGate(Protocol):
    """A SocketGate asks nodes for their sockets (lb/balancing/socket_reports.py). A sender is a name and an address."""

    def stream(self, sender: tuple[str, str]) -> AbstractContextManager[asyncio.Event]: ...
    def query(self, sender: tuple[str, str]) -> SocketQuery | None: ...
    def take(self, sender: tuple[str, str], report: SocketReport) -> None: ...


class NodeApi(services.NodeServiceServicer):
    """NodeApi serves the calls of gale-node.

    `addresses` are this load balancer's private IPv4 and IPv6 addresses, and `key` identifies its certificate's key.
    """

    def __init__(
        self,
        load_balancer: str,
        gate: NodeGate,
        listeners: Iterable[ListenerInfo] = (),
        addresses: Collection[str] = (),
        keys: KeyExchange | None = None,
        state: Callable[[], ClusterState] = ClusterState,
        key: str = "",
        tunnels: TunnelPrefixes | None = None,
        sockets: SocketGate | None = None,
        agents: AgentGate | None = None,
        known: "KnownPeers | None" = None,
    ) -> None:
        self._known = known
        self._agents = agents
        self._tunnels = tunnels
        self._key = key
        self._sockets = sockets
        self._taking = asyncio.Lock()
        self._state = state
        self._load_balancer = load_balancer
        self._keys = keys
        self._gate = gate
        self._node_setup: object = None
        self._setup_changes = 0
        self._revision_text = ""
        self._revised_for: ClusterState | None = None
        self.renew(listeners, addresses)

    def renew(self, listeners: Iterable[ListenerInfo], addresses: Collection[str]) -> None:
        """Replace the listeners.

        If this changes how nodes must configure themselves for l2 and l3, every stream of checks ends after its next
        check. The nodes then fetch the new settings.
        """
        offered = tuple(listeners)
        self._services = cache(lambda: resolved_services(offered))
        self._addresses = addresses
        direct = {
            (listener.service, listener.address, listener.mode, listener.tunnel, listener.protocol)
            for listener in offered
            if listener.mode != "l4"
        }
        if (direct, addresses) != self._node_setup:
            self._node_setup = direct, addresses
            self._setup_changes += 1
            self._revised_for = None

    def _revision(self) -> str:
        """Return a text that changes whenever nodes must fetch their settings or the list of load balancers again."""
        state = self._state()
        # Every check asks for it. Until the log has a policy, that of the file applies, which a reload can change.
        if state is not self._revised_for or not state.reference:
            self._revised_for = state
            self._revision_text = (
                f"{self._gate.policy().checks_timeout_ms}.{self._setup_changes}.{state.roster.version}"
            )
        return f"{self._revision_text}.{self._known.changes}" if self._known else self._revision_text

    async def GetConfig(self, request: pb.GetConfigRequest, context: grpc.aio.ServicerContext) -> pb.GetConfigResponse:
        policy, state = self._gate.policy(), self._state()
        # A load balancer that is still receiving the log may have a list from before its own time. One that was
        # removed passes its last list on, because it may be the only load balancer that a returning node knows.
        is_current = state.roster.entry(self._load_balancer) or self._key in state.revoked
        listed = state.roster.addresses if state.birth and is_current else ()
        config = pb.GetConfigResponse(
            load_balancers=[host_of(address) for address in listed],
            roster_version=state.roster.version,
            cluster=state.birth if listed else "",
            version=gale.__version__,
            load_balancer=self._load_balancer,
            interval_ms=policy.checks_timeout_ms // 3,
            checks_timeout_ms=policy.checks_timeout_ms,
            checks_before_routing=policy.checks_before_routing,
            services=self._services(),
            addresses=self._addresses,
            tunnel_sources=self._tunnels.prefixes if self._tunnels else (),
            revision=self._revision(),
            wants_sockets=bool(self._sockets)
            and any(s.mode != "l4" and "tcp" in s.protocols for s in self._services()),
        )
        if self._known and request.nonce:
            config.certificate = self._known.certificate
            config.signature = self._known.sign_challenge(request.nonce, peer_address(context.peer()))
            config.peer_certificates.extend(self._known.peer_certificates)
        return config

    async def Checks(self, _: AsyncIterator[pb.Check], context: grpc.aio.ServicerContext) -> None:
        if (first := await context.read()) is grpc.aio.EOF:
            return
        agent = self._identify(first.node, context)
        try:
            await self._take_checks(first, agent, context)
        finally:
            if self._agents:
                self._agents.disconnected(agent)

    def _identify(self, name: str, context: grpc.aio.ServicerContext) -> Caller:
        """Return the agent whose stream begins with this name, with the key of its certificate or of its proof."""
        who, source = caller(context), peer_address(context.peer())
        if who or not self._agents:
            return Caller("node", who.name if who else name, who.key if who else "", source)
        key = ""
        if isinstance(proof := dict(context.invocation_metadata() or ()).get(PROOF), bytes) and proof:
            from gale.net.agent_keys import proved_key  # A load balancer without agents saves this import's memory.

            key = proved_key(proof, name, source)
        return Caller("node", name, key, source, self._agents.channel(source))

    async def _take_checks(self, check: pb.Check, agent: Caller, context: grpc.aio.ServicerContext) -> None:
        """Read a node's checks and reply to them, until the stream ends or the settings change.

        A check marked `quiet` gets a reply only if the node's status has changed. This is not written as a generator,
        because that would cost another kilobyte of memory for each node.
        """
        address = agent.address
        pace = RateLimiter(CHECKS_PER_S, CHECKS_BURST)
        revision_at_start = self._revision()
        previous = pb.Check()
        info = None
        last_status = None
        now_s = asyncio.get_running_loop().time
        while check is not grpc.aio.EOF:
            if delay_s := pace.delay_s(now_s()):
                await asyncio.sleep(delay_s)
            quiet = check.quiet
            check.quiet = False
            if info is None or check != previous:  # Most checks repeat the previous one, and need no validation.
                previous = check
                info = await _validated_info(check, agent, context)
                refusal = self._agents.refusal(agent) if self._agents else ""
                if check.condition == pb.CONDITION_GOODBYE:
                    status = NodeStatus("unknown", refusal) if refusal else await self._gate.goodbye(info)
                    await context.write(_reply(status))
                    return
                if self._tunnels and not refusal:
                    self._tunnels.note_check(address, check.tunnel_sources)
                is_serving, reason = check.condition == pb.CONDITION_SERVING, one_line(check.reason)
                # The node's own revision also reveals a change between its GetConfig and the start of this stream.
                revision = check.revision or revision_at_start
            verdict = self._agents.report(agent) if self._agents else ""
            if verdict == "":
                status = self._gate.check(info, is_serving, reason)
            else:
                status, previous = NodeStatus("unknown", verdict or "", flows=0 if info.leaving else None), pb.Check()
            if self._keys and verdict == "":
                accepted, renew = self._keys.offer(info.id, info.address, check.next_key[:KEY_MAX])
                status = replace(status, accepted_key=accepted, renew_key=renew)
            if not quiet or (status is not last_status and status != last_status):
                await context.write(_reply(status))
            last_status = status
            if revision != self._revision():
                return  # The node reconnects, and fetches its settings again.
            check = await context.read()

    async def Sockets(self, _: AsyncIterator[pb.SocketReport], context: grpc.aio.ServicerContext) -> None:
        """Send a node its queries, and pass its reports on."""
        if (gate := self._sockets) is None or (first := await context.read()) is grpc.aio.EOF:
            return
        agent = self._identify(first.node, context)
        await _require_own_name(first.node, agent, context)
        await self._require_admitted(agent, context)
        # Otherwise, gRPC would send the headers twice if the stream ended during the first query.
        await context.send_initial_metadata(())
        sender = first.node[:64], peer_address(context.peer())
        pace, now_s = RateLimiter(REPORT_PARTS_PER_S, REPORT_PARTS_PER_S), asyncio.get_running_loop().time

        async def ask(changed: asyncio.Event) -> None:
            with suppress(grpc.aio.BaseError, asyncio.InvalidStateError):  # The reader notices the end too.
                while await changed.wait():
                    changed.clear()
                    if query := gate.query(sender):
                        await context.write(query_message(query))

        with gate.stream(sender) as changed:
            asking = asyncio.create_task(ask(changed))
            try:
                while (message := await context.read()) is not grpc.aio.EOF:
                    await self._require_admitted(agent, context)
                    async with self._taking:  # However many nodes report, a turn of the event loop takes one part.
                        gate.take(sender, report_of(message))
                        await asyncio.sleep(0)
                    await asyncio.sleep(pace.delay_s(now_s()))
            except ValueError as error:
                await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(error))
            finally:
                asking.cancel()

    async def _require_admitted(self, agent: Caller, context: grpc.aio.ServicerContext) -> None:
        if self._agents and (refusal := self._agents.refusal(agent)):
            await context.abort(grpc.StatusCode.PERMISSION_DENIED, refusal)


async def _require_own_name(name: str, agent: Caller, context: grpc.aio.ServicerContext) -> None:
    """Abort the stream if it names another node than its certificate, or than its first message."""
    if agent.name != name:
        reason = f"the {'certificate' if caller(context) else 'stream'} is for node {agent.name[:64]}"
        await context.abort(grpc.StatusCode.PERMISSION_DENIED, f"node name {name[:64]!r}: {reason}")


async def _validated_info(check: pb.Check, agent: Caller, context: grpc.aio.ServicerContext) -> NodeInfo:
    """Return the node's description of itself. Abort the stream if it is invalid, or if it names another node."""
    await _require_own_name(check.node, agent, context)
    try:
        return node_info(check, agent.address)
    except ValueError as error:
        await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(error))
        raise  # not reached: abort raises


def _reply(status: NodeStatus) -> pb.CheckReply:
    return pb.CheckReply(
        phase=status.phase,
        refusal=status.refusal,
        lacks=status.lacks,
        flows=status.flows,
        accepted_key=status.accepted_key,
        renew_key=status.renew_key,
        proxy_ports=list(status.proxy_ports),
        proxy_v1_ports=[ports for ports, version in status.proxy_ports.items() if version == 1],
    )


def one_line(text: str) -> str:
    """Shorten untrusted text, and replace its control characters with spaces."""
    return "".join(character if character.isprintable() else " " for character in text[:REASON_MAX])


def resolved_services(listeners: Iterable[ListenerInfo]) -> list[pb.ResolvedService]:
    """Group listeners by service and mode, as nodes expect them."""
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
    """Validate a check, and return the node that it describes. Raises ValueError."""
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
        raise ValueError("checks are accepted over IPv4 only")
    services = tuple(check.services)
    address6 = _address6(check.address6)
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
    """Normalise an IPv6 address, so that addresses can be compared. An empty text stays empty. Raises ValueError."""
    if not text:
        return ""
    try:
        return node_address6(text)
    except ValueError as error:
        raise ValueError(f"address6 {text[:64]!r}: {error}") from None
