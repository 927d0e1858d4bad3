"""Decides which open connections outlive a failed check, by each service's `on_failure`.

"keep" keeps them, and "reset" resets them. Without the key they are kept while a load balancer vouches that the machine
still answers (health/checks/live_machines.py). A member that fails a role check needs an entry for that check as well.
They are also kept for a while if the last member falls silent (health/checks/silent_members.py).
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

from gale.core.config.service import KEEP, Member, Service
from gale.core.config.shared_config import ANY_NODE, SharedConfig
from gale.core.state.nodes import DOWN, Node, NodeInfo
from gale.core.state.phase import Phase

MACHINE = ""  # In place of a check's key, this stands for the load balancers' check of the whole node.
AGENT = "gale-node"  # Stored entries of 0.9.0 have this in place of MACHINE, if the agent's probe has failed.
ALL_PORTS = (0,)  # This is the usual value of `Refusing.ports`.

Awaited = Mapping[str, Collection[tuple[str, int]]]
"""For each node's name, Awaited has the service and the number of its silent members that keep their flows."""


class MemberEndpoint(NamedTuple):
    """A MemberEndpoint is the node number and port to which one service sends flows on a node."""

    service: Service
    number: int  # in the kernel
    port: int
    # This is the key of the member's check, or None if the node is no longer a member and only finishes its flows.
    key: str | None
    has_role: bool = False  # That check selects a role.


class SurvivingFlows(NamedTuple):
    """SurvivingFlows says what becomes of the flows of a node that has failed."""

    numbers: frozenset[int]  # These numbers stay in the kernel.
    ended: tuple[MemberEndpoint, ...]  # These services reset their flows to such a number nevertheless.


def member_endpoints(shared: SharedConfig, node: Node, only: str = MACHINE) -> Iterator[MemberEndpoint]:
    """Yield the endpoints of a node that may have flows. `only` selects those that depend on one check, by its key."""
    info = node.info
    listed = shared.listed.get(info.id)
    default_check = info.default_check(shared)
    members: Iterable[tuple[Service, Member]] = shared.members_on(info.id, info.address, info.services)
    if info.agentless and not listed:
        members = ()
    # This is faster if the node has thousands of other members.
    elif depending := info.requirements(shared).checks.get(only):
        members = (
            (service, member)
            for service in map(shared.by_name.__getitem__, dict.fromkeys(depending.services))
            for member in _members_on_node(service, info)
        )
    is_member = False
    for service, member in members:
        is_member = True
        own_port = service.own_port(member)
        check = service.check_of(member, default_check)
        key = check.key if check else MACHINE
        number = node.ports.get(own_port, 0) if own_port else node.number
        if number and only in (MACHINE, key):
            has_role = bool(check and check.check.selects_role)
            yield MemberEndpoint(service, number, member.port or service.target_port, key, has_role)
    # The state does not know which services a removed node has served, so any of them may still have flows there.
    for service in () if is_member else shared.services:
        yield MemberEndpoint(service, node.number, service.target_port, None)


def _members_on_node(service: Service, info: NodeInfo) -> Iterator[Member]:
    if info.takes_implicitly(service):
        yield ANY_NODE
    for name in dict.fromkeys((info.id, info.address)):
        yield from service.by_node.get(name, ())


def _endpoints_with_policy(
    shared: SharedConfig, node: Node, awaited: Collection[tuple[str, int]]
) -> Iterator[tuple[MemberEndpoint, bool]]:
    """Yield each endpoint of a node, and whether a failure keeps its flows."""
    refusing: dict[str | None, set[int]] = {}
    for report in node.refusing:
        for key in (MACHINE if report.check == AGENT else report.check, None):
            refusing.setdefault(key, set()).update(report.ports)
    is_alive = refusing.get(MACHINE, set()).issuperset(ALL_PORTS)
    for endpoint in member_endpoints(shared, node):
        votes = node.results.get(endpoint.key or MACHINE) if endpoint.has_role else None
        is_vouched = is_alive and (endpoint.key in refusing or not (votes and votes.result == DOWN))
        is_listed = endpoint.port in refusing.get(endpoint.key, ()) or endpoint.port in refusing.get(MACHINE, ())
        may_continue = is_vouched or is_listed or (endpoint.service.name, endpoint.number) in awaited
        if endpoint.service.on_failure == KEEP:
            yield endpoint, is_alive or node.phase is not Phase.LEFT
        else:
            yield endpoint, may_continue and not endpoint.service.on_failure


def surviving_flows(shared: SharedConfig, node: Node, awaited: Collection[tuple[str, int]] = ()) -> SurvivingFlows:
    """Divide the flows of a failed node into those that continue and those that end."""
    if not (node.refusing or awaited) and not any(service.on_failure == KEEP for service in shared.services):
        return SurvivingFlows(frozenset(), ())
    policies = list(_endpoints_with_policy(shared, node, awaited))
    numbers = {endpoint.number for endpoint, keeps in policies if keeps}
    used = {endpoint.number for endpoint, _ in policies}
    refusing = {port for report in node.refusing for port in report.ports}
    keeps_all = refusing.issuperset(ALL_PORTS) or any(keeps and one.service.on_failure for one, keeps in policies)
    # These are the ports of removed members, whose flows are still finishing.
    numbers.update(
        number for port, number in node.ports.items() if number not in used and (keeps_all or port in refusing)
    )
    if numbers and node.number not in used:
        numbers.add(node.number)
    return SurvivingFlows(
        frozenset(numbers), tuple(endpoint for endpoint, keeps in policies if not keeps and endpoint.number in numbers)
    )


def after_failures(
    shared: SharedConfig, nodes: Iterable[Node], failed: Mapping[str, frozenset[int]], awaited: Awaited
) -> tuple[set[int], Mapping[str, frozenset[int]]]:
    """Apply `on_failure` to `failed`, which is ClusterState.failed.

    Returns the numbers of failed nodes that stay in the kernel, and the value of View.failed.
    """
    staying = set[int]()
    services = shared.by_name
    ended = {
        name: set(members) for name, members in failed.items() if name in services and services[name].on_failure != KEEP
    }
    for node in nodes:
        silent = awaited.get(node.info.id, ())
        if node.keeps_flows or (silent and not node.phase.forwards):
            kept = surviving_flows(shared, node, silent)
            staying |= kept.numbers
            for endpoint in kept.ended:
                ended.setdefault(endpoint.service.name, set()).add(endpoint.number)
        elif node.refusing or silent:
            for endpoint, keeps in _endpoints_with_policy(shared, node, silent):
                if keeps and endpoint.service.name in ended:
                    ended[endpoint.service.name].discard(endpoint.number)
    return staying, {name: frozenset(numbers) for name, numbers in ended.items() if numbers}
