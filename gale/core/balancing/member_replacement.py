"""Delays a service's new mode, target port or PROXY setting for as long as only its old members are serving.

One change may both replace a service's members and alter these settings, which together are called its addressing. The
old members serve until a new one has passed its check, but they expect the old addressing. So the kernel keeps it while
only old members have slots. As soon as a new member has slots, the new addressing applies and the old members lose
theirs. The old addressing comes from the history, so all load balancers compute the same view.
"""

from dataclasses import replace

from gale.core.config.service import Service
from gale.core.forwarding.slots import rebalance
from gale.core.forwarding.view import NO_NODE, View, ipv6_table
from gale.core.state.cluster_state import ClusterState, Node
from gale.core.state.listed_nodes import is_delisted


def view_during_replacement(state: ClusterState, view: View) -> View:
    """Return the view that the kernel gets. `view` is that of the state, with its services."""
    current = state.shared.by_name
    readdressed = {
        previous.name
        for revision in state.history
        for previous in revision.undo.services
        if previous.name in current and previous.addressing != current[previous.name].addressing
    }
    if not readdressed:
        return view
    services, slots = dict(current), dict(view.slots)
    for name in readdressed & state.tables.keys():
        service, owners = current[name], state.slot_owners(name) - {NO_NODE}
        former = _former_members(state, service, owners)
        if not former:
            continue
        # A service has only one addressing at a time, so one former member has to decide. They are sorted by the names
        # of their nodes, so that all load balancers pick the same.
        number, node = next(iter(former.items()))
        before = _as_last_served(state, service, number, node)
        if before.addressing == service.addressing:
            continue
        if owners <= former.keys():
            services[name] = _addressed_as(service, before)
        elif slots[name] == state.tables[name].owners:
            without = {node.info.id for node in former.values()}
            for table in state.tables.keys() & {name, ipv6_table(name)}:
                slots[table] = rebalance(state.tables[table], state.weights(table, without)).owners
    return replace(view, services=tuple(services.values()), slots=slots)


def _former_members(state: ClusterState, service: Service, owners: frozenset[int]) -> dict[int, Node]:
    """Find the numbers that have slots although the configuration has removed them, each with its node."""
    if service.nodes:
        gone = owners - {member.number for member in state.members_of(service)}
        nodes = sorted(state.nodes.items()) if gone else ()
        return {number: node for _, node in nodes for number in gone.intersection(node.numbers)}
    listed = state.shared.listed
    lost = sorted(
        name for name, node in state.nodes.items() if node.number in owners and is_delisted(node, listed.get(name))
    )
    return {state.nodes[name].number: state.nodes[name] for name in lost}


def _as_last_served(state: ClusterState, service: Service, number: int, node: Node) -> Service:
    """Find what the service was before the change that took the member with this number out of it."""
    later = service
    for revision in reversed(state.history):
        before = next((entry for entry in revision.undo.services if entry.name == service.name), later)
        if (
            before is not later
            and service.nodes
            and any(member.number == number for member in state.members_of(before, node))
        ):
            return before
        if any(entry.address == node.info.address for entry in revision.undo.nodes):
            return before
        later = before
    return service


def _addressed_as(service: Service, before: Service) -> Service:
    """Return the service with the former addressing, as far as that suits what clients connect to now."""
    if service.mode == before.mode == "l4":
        with_header = before.proxy_protocol and "udp" not in service.protocols
        version = before.proxy_version if with_header else 0
        return replace(service, target_port=before.target_port, proxy_protocol=with_header, proxy_version=version)
    listens_alike = (before.port, before.ports, before.protocols) == (service.port, service.ports, service.protocols)
    has_names = before.server_names or service.server_names  # Those exist only in l4, and the port may be shared.
    if not listens_alike or has_names or before.addresses not in ((), service.addresses):
        return service
    return replace(before, addresses=service.addresses, allow=service.allow, deny=service.deny)
