"""Builds the status messages of services, including each member's share of the service's slots."""

from collections import Counter
from collections.abc import Callable, Mapping, Set
from dataclasses import fields

from gale.core.changes.owners import owner_of
from gale.core.config.service import Member, split_port
from gale.core.config.shared_config import Service
from gale.core.forwarding.view import NO_NODE, ipv6_table
from gale.core.health.checks.failed_members import ABSENT, Reasons, failed_on
from gale.core.state.cluster_state import SLOW_START_STEPS, ClusterState, MemberState, Node
from gale.core.status.services import MemberRow, ServiceRows
from gale.core.status.terms import FAILED, HEALTHY
from gale.rpc.management.limits import LISTED_MAX, refusal_messages
from gale.rpc.v1 import api_pb2 as pb
from gale.runtime.runner import in_slices, run_steps
from gale.types import NO_USAGE, LimitUsage

REPLACED = "it was replaced, and serves until a new member has a result"

AwaitsCheck = Callable[[MemberState], bool]
Usages = Mapping[str, LimitUsage]
NO_LIMITS: Usages = {}

_STATUS_KEYS = {field.name for field in fields(Service)} & set(pb.ServiceStatus.DESCRIPTOR.fields_by_name) - {"nodes"}
"""A status shows each field of Service for which its message has a field of the same name. `nodes` is a count there."""


async def service_statuses(
    state: ClusterState,
    name: str,
    reasons: Reasons,
    awaits_check: AwaitsCheck = lambda _: False,
    limits: Usages = NO_LIMITS,
) -> list[pb.ServiceStatus]:
    """Return the status of all services, or only of the one called `name`. Only that one includes its members."""
    rows = ServiceRows(state, reasons)
    await run_steps(rows.find_failures())
    chosen = (service for service in state.shared.services if name in ("", service.name))
    return [
        await _service(state, service, rows, awaits_check, limits.get(service.name, NO_USAGE), with_nodes=bool(name))
        async for service in in_slices(chosen)
    ]


async def _service(
    state: ClusterState,
    service: Service,
    rows: ServiceRows,
    awaits_check: AwaitsCheck,
    usage: LimitUsage,
    with_nodes: bool,
) -> pb.ServiceStatus:
    """Build the status of one service."""
    summary, _ = rows.summary(service)
    held = _slot_counts(state, service)
    serving = {number for version in state.client_versions(service) for number in state.shares(service, (), version)[0]}
    message = pb.ServiceStatus(
        **{key: getattr(service, key) for key in _STATUS_KEYS},
        slots=held.total(),
        orphans=held[NO_NODE],
        routing=len(serving),
        failed=len(rows.failed(service)),
        states=summary.states,
        failures=summary.failures,
        stays_on=summary.stays_on,
        waits_for=summary.waits_for,
        check_summary=service.check.text() if service.check else "",
        owner=owner_of(state, f"service {service.name}"),
        at_limit=usage.full_members,
        refusals=refusal_messages(usage, LISTED_MAX if with_nodes else 0),
    )
    if service.mode != "l3":
        message.tunnel = ""
    members = [row async for row in in_slices(rows.members(service))]
    replaced = _replaced(state, service, serving - {row.member.number for row in members})
    message.nodes = len(members) + len(replaced)
    if with_nodes:
        async for row in in_slices(sorted(members, key=lambda row: row.member.name)):
            message.shares.append(_share(row, service, held, usage))
            message.shares[-1].awaits_check = awaits_check(row.member)
            message.shares[-1].unchecked = _is_unchecked(row.member)
        message.shares.extend(_share(MemberRow(member, HEALTHY, REPLACED), service, held, usage) for member in replaced)
    return message


def _replaced(state: ClusterState, service: Service, numbers: Set[int]) -> list[MemberState]:
    """Describe the former members that still serve under these numbers."""
    return [
        MemberState(Member(name, port).name, node, number, port or service.target_port, 1, 0, None, "routing")
        for name, node in (sorted(state.nodes.items()) if numbers else ())
        for port, number in ((0, node.number), *node.ports.items())
        if number in numbers
    ]


async def node_shares(state: ClusterState, node: Node, reasons: Reasons, limits: Usages = NO_LIMITS) -> list[pb.Share]:
    """Return a node's share of each service that it is a member of."""
    shares = list[pb.Share]()
    rows = ServiceRows(state, reasons)
    failed = {(failure.service, failure.member): failure for failure in failed_on(state, node, reasons)}
    async for service in in_slices(state.shared.services):
        for member in state.members_of(service, node):
            held = _slot_counts(state, service)
            row = rows.member(service, member, failed.get((service.name, member.name)), member.number in held)
            shares.append(_share(row, service, held, limits.get(service.name, NO_USAGE)))
    return shares


def _slot_counts(state: ClusterState, service: Service) -> Counter[int]:
    """Return how many of a service's slots each member has, by the member's number. Both IP versions' count."""
    counts = Counter[int]()
    for name in state.tables.keys() & {service.name, ipv6_table(service.name)}:
        counts.update(memoryview(state.tables[name].owners).cast("H"))
    return counts


def _is_unchecked(member: MemberState) -> bool:
    return not member.check and member.node is not None and not member.node.info.agentless


def _share(row: MemberRow, service: Service, held: Counter[int], usage: LimitUsage) -> pb.Share:
    """Describe one member. A member that has never passed a check is "joining", or "failed" if a check failed."""
    member = row.member
    phase = "joining" if member.state == "unknown" else member.state
    steps = member.node.slow_start if member.node else {}
    return pb.Share(
        node=member.node.info.id if member.node else split_port(member.name)[0],
        service=service.name,
        phase="failed" if phase == "joining" and row.state == FAILED and row.reason != ABSENT else phase,
        state=row.state,
        reason=row.reason,
        weight=member.weight,
        slots=held[member.number] if member.number else 0,
        counts=100 * steps.get(service.name, SLOW_START_STEPS) // SLOW_START_STEPS,
        member=member.name,
        port=member.port,
        backup=member.priority > 0,
        priority=member.priority,
        check=str(member.check or ""),
        max_connections=member.max_connections,
        open_connections=usage.members[member.number][0] if member.number in usage.members else None,
        at_limit=usage.is_full(member.number),
    )
