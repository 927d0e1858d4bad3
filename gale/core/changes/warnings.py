"""Finds the harm that a change of the configuration or an admin command may do, to warn the operator first."""

from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from dataclasses import replace
from functools import partial

from gale.core.cluster.roster import failure_tolerance_warning
from gale.core.config.hostnames import DNS_PREFIX
from gale.core.config.ports import ranges
from gale.core.config.service import Service, is_address
from gale.core.config.shared_config import SharedConfig, table_of
from gale.core.config.speaks_first import cookie_warning
from gale.core.machine.hosts import Host, fixed_addresses, unassigned_address_warning
from gale.core.state.cluster_state import ClusterState, NodeInfo, Phase
from gale.core.state.commands import AdminCommand, Admit, Ban, Drain, Expel, SetRoster
from gale.core.state.listed_nodes import info_of
from gale.core.steps import Steps
from gale.core.text.listing import join_some

_NO_MEMBER_LEFT = "service {} has no member left that takes new connections"
_WARNED_ELSEWHERE = (
    "nodes",
    "more_nodes",
    "except_nodes",
    "addresses",
    "port",
    "ports",
    "protocols",
    "server_names",
    "allow",
    "deny",
)


def command_warnings(state: ClusterState, command: AdminCommand) -> Steps[list[str]]:
    """Return a line for each service that an admin command leaves without a healthy member, and for other harm."""
    lines: list[str] = []
    match command:
        case Drain(on=True) | Ban() | Expel() if node := state.nodes.get(command.node):
            state = replace(state, choices={})
            for service in state.shared.services:
                owners = state.slot_owners(service.name)
                # A backup has no slots yet, but would take over.
                if owners and owners <= set(node.numbers) and not state.shares(service, (command.node,))[0]:
                    lines.append(_NO_MEMBER_LEFT.format(service.name))
                yield
        case Admit() if command.node in state.mesh and state.mesh[command.node].key:
            lines.append(f"node {command.node} loses its present key, and is cut off until it has the new invitation")
        case SetRoster() if warning := failure_tolerance_warning(command.roster):
            lines.append(warning)
    return lines


def losses(state: ClusterState, after: SharedConfig, replaces: bool = False) -> Steps[list[str]]:
    """Return a line for each service, member and address that goes, and for members that cannot work.

    `replaces` says that the operator wrote whole services without looking at the old ones, as `service set` does. Keys
    that fall back to their default are then named too."""
    before = state.shared
    lines: list[str] = []
    old_nodes, new_nodes = _Nodes(state, before), _Nodes(state, after)
    changed = {name for name, _ in old_nodes.by_name.items() ^ new_nodes.by_name.items()}
    yield
    for old in before.services:
        new = after.by_name.get(old.name)
        if new is None:
            lines.append(f"service {old.name} is removed, and its open connections end")
        elif new != old or changed:
            # There may be 10,000 nodes, so examine only those whose membership may have changed.
            alike = not old.nodes and not new.nodes
            named = {
                node
                for service in (old, new)
                for node in (*service.by_node, *service.except_nodes, *service.drained_nodes)
            }
            among = changed | named if alike else None
            had, has = old_nodes.members(old, among), new_nodes.members(new, among)
            # A member that keeps its port stays, also if that port becomes or stops being the target port.
            stays = {*has, *((address, port or new.target_port) for address, port in has)}
            lost = [
                name for (ip, port), (name, _) in had.items() if not stays & {(ip, port), (ip, port or old.target_port)}
            ]
            if lost:
                noun = "members" if len(lost) > 1 else "member"
                lines.append(f"service {old.name} loses the {noun} {join_some(sorted(lost))}")
            if had != has and old_nodes.serve(old):
                # A member that fails its checks cannot take over. One that is only now added may.
                failing = partial(_is_failing, state, old, has.keys() - had.keys())
                if not new_nodes.serve(new, failing if state.slot_owners(old.name) else None):
                    lines.append(_NO_MEMBER_LEFT.format(old.name))
            lines += _lost_endpoints(old, new)
            lines += _lost_names(old, new)
            lines += _lost_keys(old, new) if replaces else ()
        yield
    for new in after.services:
        if (warning := cookie_warning(new)) and not cookie_warning(before.by_name.get(new.name)):
            lines.append(warning)
        known = before.by_name[new.name].by_node if new.name in before.by_name else {}
        for name in (name for name in new.by_node if name not in known and not is_address(name)):
            if name not in new_nodes.by_name and name not in state.nodes and not after.hostname_of(name):
                lines.append(
                    f"service {new.name}: no node is called {name}: write the server's address, or"
                    f" {DNS_PREFIX}{name} for a host name, unless a gale-node with this name will check in"
                )
        yield
    kept = {address for floating in after.floating for address in floating.identifying_addresses}
    lines += (
        f"floating address {floating.name} is removed" for floating in before.floating if floating.name not in kept
    )
    return lines


_Endpoint = tuple[str, int]
"""This is a member's address and its own port, which is 0 if it uses the service's target port."""


def _is_failing(state: ClusterState, service: Service, added: Set[_Endpoint], member: _Endpoint) -> bool:
    """Return whether a member is unable to take connections now, unless it is among those that are being added."""
    if member in added:
        return False
    node = state.node_at(member[0])
    if node is None or node.phase is not Phase.ROUTING:
        return True
    port = member[1] or service.target_port
    return any(known.port == port and known.state == "failed" for known in state.members_of(service, node))


class _Nodes:
    """_Nodes holds the nodes under one configuration: those that it lists, and those whose gale-node checked in."""

    def __init__(self, state: ClusterState, shared: SharedConfig) -> None:
        self.by_name = {
            name: node.info
            for name, node in state.nodes.items()
            if not node.info.agentless and node.phase is not Phase.LEFT
        }
        for node in shared.nodes:
            if node.address:
                self.by_name[node.name] = replace(info_of(node, 0), weight=1)
        self._by_either = {**{info.address: info for info in self.by_name.values()}, **self.by_name}

    def members(self, service: Service, among: Iterable[str] | None = None) -> dict[tuple[str, int], tuple[str, bool]]:
        """Map the address and own port of each member to its name, and to whether it is drained.

        `among` limits the nodes that are tried as members without an entry of their own."""
        return dict(self._members(service, among))

    def serve(self, service: Service, failing: Callable[[_Endpoint], bool] | None = None) -> bool:
        """Return whether the service has a member that is neither drained nor failing."""
        undrained = (member for member, (_, drained) in self._members(service, None) if not drained)
        return any(not (failing and failing(member)) for member in undrained)

    def _members(
        self, service: Service, among: Iterable[str] | None
    ) -> Iterator[tuple[tuple[str, int], tuple[str, bool]]]:
        for member in service.members:
            info = self._by_either.get(member.node) or NodeInfo(member.node, member.node)
            port = service.own_port(member)
            drained = member.drain or (not port and service.drains(info.id, info.address))
            yield (info.address, port), (member.name, drained)
        if service.nodes:
            return
        for name in self.by_name if among is None else among:
            if (node := self._by_either.get(name)) and node.takes_implicitly(service):
                yield (node.address, 0), (node.id, service.drains(node.id, node.address))


def _lost_endpoints(old: Service, new: Service) -> Iterator[str]:
    if set(old.addresses or [""]) - set(new.addresses or [""]):
        was, now = (
            join_some(list(service.addresses)) if service.addresses else "the load balancers' own"
            for service in (old, new)
        )
        yield f"service {old.name} moves to other addresses: from {was} to {now}"
    if (old.port, old.ports) != (new.port, new.ports) and (ports := _ports(old) - _ports(new)):
        yield f"service {old.name} no longer accepts clients at port {join_some(list(ranges(ports)))}"
    if protocols := set(old.protocols) - set(new.protocols):
        yield f"service {old.name} no longer accepts clients over {min(protocols)}"


def _lost_names(old: Service, new: Service) -> Iterator[str]:
    if old.server_names and not new.server_names:
        yield f"service {old.name} loses its server_names, and gets all connections that no other service's names match"
    elif new.server_names and not old.server_names:
        yield f"service {old.name} no longer gets clients that send another server name, or none"
    elif lost := set(old.server_names).difference(new.server_names):
        yield f"service {old.name} loses the server name{'s' if len(lost) > 1 else ''} {join_some(sorted(lost))}"


def _lost_keys(old: Service, new: Service) -> Iterator[str]:
    if old != new:
        kept = table_of(new)
        if keys := [key for key in table_of(old) if key not in kept and key not in _WARNED_ELSEWHERE]:
            instead = f"gale-ctl service change {old.name} KEY=VALUE keeps the other keys"
            yield f"service {old.name} loses its {', '.join(keys)}: {instead}"


def _ports(service: Service) -> set[int]:
    return {port for port, _ in service.all_ports()}


def services_with_new_endpoints(before: SharedConfig, after: SharedConfig) -> list[Service]:
    """Return the services that are new, or have other addresses, ports or protocols than before."""

    def endpoints(service: Service | None) -> object:
        return service and (service.addresses, service.port, service.ports, service.protocols)

    return [new for new in after.services if endpoints(new) != endpoints(before.by_name.get(new.name))]


def conflicts(state: ClusterState, after: SharedConfig, hosts: Sequence[Host]) -> Steps[list[str]]:
    """Return a line for each port that is taken from a local program, and for each new address that nobody has."""
    before = state.shared
    lines: list[str] = []
    services = services_with_new_endpoints(before, after)
    nodes = _Nodes(state, after)
    for host in hosts:
        if host.error:
            lines.append(f"the ports and addresses of load balancer {host.address} were not checked: {host.error}")
            continue
        bound = {port for _, port, _ in host.sockets}
        taken: set[tuple[str, int, str]] = set()
        for service in before.services:
            taken.update(_shadowed(service, host, bound))
            yield
        for service in services:
            if not service.bypass and (shadowed := set(_shadowed(service, host, bound)) - taken):
                # A server on the load balancer may be a member at the service's own port, and keeps its clients.
                own = {port or service.target_port for ip, port in nodes.members(service) if ip in host.addresses}
                own |= _ports(service) - {service.port} if own else set()
                if ports := sorted({f"{port}/{protocol}" for _, port, protocol in shadowed if port not in own}):
                    lines.append(
                        f"service {service.name} takes port {join_some(ports)} from a program on load balancer"
                        f" {host.address}: new clients of that program reach the nodes instead"
                    )
            yield
    known = fixed_addresses(before)
    for address, names in fixed_addresses(after).items():
        if address not in known and not any(address in host.addresses for host in hosts):
            lines.append(unassigned_address_warning(address, names, hosts))
        yield
    return lines


def _shadowed(service: Service, host: Host, bound: set[int]) -> Iterator[tuple[str, int, str]]:
    """Yield the service's addresses, ports and protocols at which a program on the machine listens too."""
    for port in _ports(service) & bound:
        for address in service.addresses or host.public:
            yield from (
                (address, port, protocol) for protocol in service.protocols if host.listens_at(address, port, protocol)
            )
