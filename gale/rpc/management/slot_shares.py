"""Services and the nodes' shares of their slots, as messages of proto/gale/v1/api.proto."""

from collections import Counter

from gale.core.services.owners import owner_of
from gale.core.shared import Service
from gale.core.state import SLOW_START_STEPS, ClusterState, MemberState, Node
from gale.core.view import NO_NODE
from gale.rpc.v1 import api_pb2 as pb
from gale.slices import Slices, in_slices


async def service_statuses(state: ClusterState, name: str) -> list[pb.ServiceStatus]:
    """All of them, or the one with this name, that one with its nodes."""
    found, slices = [], Slices()
    for service in state.shared.services:
        if name in ("", service.name):
            found.append(await _service(state, service, with_nodes=bool(name)))
            await slices.rest()
    return found


async def _service(state: ClusterState, service: Service, with_nodes: bool) -> pb.ServiceStatus:
    held = _held(state, service)
    message = pb.ServiceStatus(
        name=service.name,
        mode=service.mode,
        port=service.port,
        target_port=service.target_port,
        addresses=service.addresses,
        allow=service.allow,
        deny=service.deny,
        protocols=service.protocols,
        tunnel=service.tunnel if service.mode == "l3" else "",
        slots=held.total(),
        orphans=held[NO_NODE],
        routing=len(state.weights(service.name)),
        ports=service.ports,
        balance=service.balance,
        proxy_protocol=service.proxy_protocol,
        affinity=service.affinity,
        owner=owner_of(state, f"service {service.name}"),
    )
    members = state.members_of(service)
    message.nodes = len(members)
    if with_nodes:
        async for member in in_slices(sorted(members, key=lambda member: member.name)):
            message.shares.append(_share(member, service, held))
    return message


async def node_shares(state: ClusterState, node: Node) -> list[pb.Share]:
    """Of one node, in every service that it takes part in."""
    shares, slices = list[pb.Share](), Slices()
    for service in state.shared.services:
        members = state.members_of(service, node)
        shares += (_share(member, service, _held(state, service)) for member in members)
        await slices.rest()
    return shares


def _held(state: ClusterState, service: Service) -> Counter[int]:
    """Number of a node -> its slots."""
    table = state.tables.get(service.name)
    return Counter(memoryview(table.owners).cast("H") if table else ())


def _share(member: MemberState, service: Service, held: Counter[int]) -> pb.Share:
    steps = member.node.slow_start if member.node else {}
    return pb.Share(
        node=member.node.info.id if member.node else member.name.partition(":")[0],
        service=service.name,
        phase=member.state,
        weight=member.weight,
        slots=held[member.number] if member.number else 0,
        counts=100 * steps.get(service.name, SLOW_START_STEPS) // SLOW_START_STEPS,
        member=member.name,
        port=member.port,
        backup=member.backup,
        check=str(member.check or ""),
    )
