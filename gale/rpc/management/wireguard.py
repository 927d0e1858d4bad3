"""Implements the calls that show the tunnels of gale's WireGuard network, and invite, expel and rekey its nodes."""

import asyncio
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Protocol

import grpc

from gale.config.wireguard import WireGuardConfig
from gale.contracts import Operator
from gale.core import commands as c
from gale.core.names import is_name
from gale.core.wireguard.nodes import free_address
from gale.core.wireguard.peers import PeerState, is_key
from gale.errors import DataplaneError, HostError
from gale.rpc.audit import author_of_call, commit
from gale.rpc.fanout import Fanout
from gale.rpc.v1 import api_pb2 as pb

RENEWED_WITHIN_S = 10.0
POLL_S = 0.05
NO_WIREGUARD = "gale does not manage a WireGuard network here: see [private_interface.wireguard]"


class WireGuardControl(Protocol):
    """WireGuardControl is what the API needs from the load balancer's WireGuard interface (gale/lb/wireguard.py)."""

    config: WireGuardConfig

    def renew(self, node: str) -> None: ...

    async def read_peers(self) -> Mapping[str, PeerState]: ...


@dataclass(frozen=True)
class WireGuardMethods:
    """WireGuardMethods serves the WireGuard calls. They are refused if gale manages no WireGuard network."""

    _operator: Operator
    _wireguard: WireGuardControl | None
    _node_port: int
    _fanout: Fanout

    async def GetWireGuardPeers(
        self, request: pb.GetWireGuardPeersRequest, context: grpc.aio.ServicerContext
    ) -> pb.GetWireGuardPeersResponse:
        wireguard = await self._require_wireguard(context)

        async def own(me: str) -> pb.WireGuardPeers:
            try:
                present = await wireguard.read_peers()
            except HostError as error:
                raise DataplaneError(str(error)) from error
            names = {lb.key: lb.ip for lb in wireguard.config.members}
            for name, member in self._operator.state.mesh.items():
                names |= {member.key: name, member.next_key: name}
            return pb.WireGuardPeers(address=me, peers=peer_messages(names, present, time.time()))

        parts = await self._fanout.ask_all("GetWireGuardPeers", request, own, pb.WireGuardPeers)
        return pb.GetWireGuardPeersResponse(load_balancers=parts)

    async def InviteNode(
        self, request: pb.InviteNodeRequest, context: grpc.aio.ServicerContext
    ) -> pb.InviteNodeResponse:
        """Admit a node's public key, assign it an address, and return what it needs to reach the load balancers."""
        wireguard = await self._require_wireguard_for(request.node, context)
        if not is_key(request.key):
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, "the key is not a valid WireGuard public key")
        network = wireguard.config.network
        members = wireguard.config.members
        address = free_address(self._operator.state, request.node, network, frozenset(lb.ip for lb in members))
        if not address:
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, f"{network} has no free address")
        author = author_of_call(context, request.why, self._operator.address)
        await commit(self._operator, c.Admit(0, request.node, request.key, address, author), context)
        load_balancers = [
            pb.MeshLoadBalancer(ip=lb.ip, port=self._node_port, endpoint=lb.endpoint, key=lb.key) for lb in members
        ]
        length = int(network.rpartition("/")[2])
        return pb.InviteNodeResponse(address=address, prefix_length=length, load_balancers=load_balancers)

    async def ExpelNode(self, request: pb.ExpelNodeRequest, context: grpc.aio.ServicerContext) -> pb.ExpelNodeResponse:
        await self._require_wireguard_for(request.node, context)
        if request.node not in self._operator.state.mesh:
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, f"node {request.node} was not invited")
        author = author_of_call(context, request.why, self._operator.address)
        await commit(self._operator, c.Expel(0, request.node, author), context)
        return pb.ExpelNodeResponse()

    async def RenewKey(self, request: pb.RenewKeyRequest, context: grpc.aio.ServicerContext) -> pb.RenewKeyResponse:
        """Ask a node to change its key, and respond once it uses the new one."""
        wireguard = await self._require_wireguard_for(request.node, context)
        before = self._operator.state.mesh.get(request.node)
        if before is None or not before.key:
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, f"node {request.node} was not invited")
            raise AssertionError  # not reached: abort raises
        if not self._operator.local_status().consensus.quorum:
            await context.abort(grpc.StatusCode.ABORTED, "there is no quorum, and nodes keep their keys until there is")
        wireguard.renew(request.node)
        end_s = asyncio.get_running_loop().time() + RENEWED_WITHIN_S
        while (now := self._operator.state.mesh[request.node]).key == before.key:
            if asyncio.get_running_loop().time() > end_s:
                reason = f"node {request.node} has not changed its key yet: does it report to this load balancer?"
                await context.abort(grpc.StatusCode.ABORTED, reason)
            await asyncio.sleep(POLL_S)
        return pb.RenewKeyResponse(key=now.key)

    async def _require_wireguard_for(self, node: str, context: grpc.aio.ServicerContext) -> WireGuardControl:
        if not is_name(node):
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, f"{node[:64]!r} is not a valid node name")
        return await self._require_wireguard(context)

    async def _require_wireguard(self, context: grpc.aio.ServicerContext) -> WireGuardControl:
        if self._wireguard is None:
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, NO_WIREGUARD)
            raise AssertionError  # not reached: abort raises
        return self._wireguard


def peer_messages(
    names: Mapping[str, str], present: Mapping[str, PeerState], now_s: float
) -> Iterator[pb.WireGuardPeer]:
    """Yield a message for each peer, sorted by name. `names` and `present` are indexed by public key.

    Keys that nodes have offered but do not use yet are left out.
    """
    used = [state for state in present.values() if state.peer.allowed]
    for state in sorted(used, key=lambda state: names.get(state.peer.key, "")):
        yield pb.WireGuardPeer(
            name=names.get(state.peer.key, ""),
            addresses=sorted(
                (cidr.partition("/")[0] for cidr in state.peer.allowed), key=lambda address: (":" in address, address)
            ),
            endpoint=state.peer.endpoint,
            handshake_age_s=max(0, int(now_s - state.handshake_s)) if state.handshake_s else None,
            received_bytes=state.received_bytes,
            sent_bytes=state.sent_bytes,
            key=state.peer.key,
        )
