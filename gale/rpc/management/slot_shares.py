"""Builds the status messages of services, including each member's share of the service's slots."""

from collections import Counter
from collections.abc import Mapping, Set
from dataclasses import fields

from gale.core.services.failed_members import ABSENT, Reasons, failed_members, failed_on
from gale.core.services.owners import owner_of
from gale.core.services.service import Member, split_port
from gale.core.shared_config import Service
from gale.core.state import SLOW_START_STEPS, ClusterState, MemberState, Node
from gale.core.view import NO_NODE, ipv6_table
from gale.rpc.v1 import api_pb2 as pb
from gale.runner import in_slices

REPLACED = "it was replaced, and serves until a new member has a result"

_STATUS_KEYS = {field.name for field in fields(Service)} & set(pb.ServiceStatus.DESCRIPTOR.fields_by_name) - {"nodes"}
"""A status shows each field of Service for which its message has a field of the same name. `nodes` is a count there."""


async def service_statuses(state: ClusterState, name: str, reasons: Reasons) -> list[pb.ServiceStatus]:
    """Return the status of all services, or only of the one called `name`. Only that one includes its members."""
    statuses = []
    failed: dict[str, dict[str, str]] = {}
    async for failure in in_slices(failed_members(state, reasons)):
        failed.setdefault(failure.service, {})[failure.member] = failure.reason
    async for service in in_slices(state.shared.services):
        if name in ("", service.name):
            statuses.append(await _service(state, service, failed.get(service.name, {}), with_nodes=bool(name)))
    return statuses


async def _service(
    state: ClusterState, service: Service, failed: Mapping[str, str], with_nodes: bool
) -> pb.ServiceStatus:
    """Build the status of one service. `failed` maps the name of each failed member to the reason."""
    held = _slot_counts(state, service)
    serving = {number for version in state.client_versions(service) for number in state.shares(service, (), version)[0]}
    message = pb.ServiceStatus(
        **{key: getattr(service, key) for key in _STATUS_KEYS},
        slots=held.total(),
        orphans=held[NO_NODE],
        routing=len(serving),
        failed=len(failed),
        check_summary=service.check.text() if service.check else "",
        owner=owner_of(state, f"service {service.name}"),
    )
    if service.mode != "l3":
        message.tunnel = ""
    members = state.members_of(service)
    replaced = _replaced(state, service, serving - {member.number for member in members})
    known = {member.name for member in members}
    # The log does not know a listed node before it has passed a check.
    waiting = [name for name in failed if name not in known]
    members += [MemberState(name, None, 0, service.target_port, 1, 0, None, "unknown") for name in waiting]
    message.nodes = len(members) + len(replaced)
    if with_nodes:
        async for member in in_slices(sorted(members, key=lambda member: member.name)):
            message.shares.append(_share(member, service, held, failed.get(member.name, "")))
        message.shares.extend(_share(member, service, held, REPLACED) for member in replaced)
    return message


def _replaced(state: ClusterState, service: Service, numbers: Set[int]) -> list[MemberState]:
    """Describe the former members that still serve under these numbers."""
    return [
        MemberState(Member(name, port).name, node, number, port or service.target_port, 1, 0, None, "routing")
        for name, node in (sorted(state.nodes.items()) if numbers else ())
        for port, number in ((0, node.number), *node.ports.items())
        if number in numbers
    ]


async def node_shares(state: ClusterState, node: Node, reasons: Reasons) -> list[pb.Share]:
    """Return a node's share of each service that it is a member of."""
    shares = list[pb.Share]()
    failed = {(failure.service, failure.member): failure.reason for failure in failed_on(state, node, reasons)}
    async for service in in_slices(state.shared.services):
        members = state.members_of(service, node)
        for member in members:
            shares.append(
                _share(member, service, _slot_counts(state, service), failed.get((service.name, member.name), ""))
            )
    return shares


def _slot_counts(state: ClusterState, service: Service) -> Counter[int]:
    """Return how many of a service's slots each member has, by the member's number. Both IP versions' count."""
    counts = Counter[int]()
    for name in state.tables.keys() & {service.name, ipv6_table(service.name)}:
        counts.update(memoryview(state.tables[name].owners).cast("H"))
    return counts


def _share(member: MemberState, service: Service, held: Counter[int], reason: str) -> pb.Share:
    """Describe one member. A member that has never passed a check is "joining", or "failed" if a check failed."""
    phase = "joining" if member.state == "unknown" else member.state
    steps = member.node.slow_start if member.node else {}
    return pb.Share(
        node=member.node.info.id if member.node else split_port(member.name)[0],
        service=service.name,
        phase="failed" if phase == "joining" and reason not in ("", ABSENT) else phase,
        reason=reason,
        weight=member.weight,
        slots=held[member.number] if member.number else 0,
        counts=100 * steps.get(service.name, SLOW_START_STEPS) // SLOW_START_STEPS,
        member=member.name,
        port=member.port,
        backup=member.priority > 0,
        priority=member.priority,
        check=str(member.check or ""),
    )
