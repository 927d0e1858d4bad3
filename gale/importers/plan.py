"""Turns the imported files into gale's services, nodes, floating addresses and interfaces."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from gale.core.config.config_change import SERVICES_MAX
from gale.core.config.networks import NETWORKS_MAX
from gale.core.config.ports import PORT_MAX, ranges
from gale.core.config.server_names import SERVER_NAMES_MAX
from gale.core.config.service import FloatingAddress, Service
from gale.errors import ConfigError
from gale.importers.address_command import address_command
from gale.importers.addresses import is_ip
from gale.importers.endpoints import EndpointPlanner
from gale.importers.floating import HaproxyPorts, floating_addresses
from gale.importers.local_check import local_check
from gale.importers.machine import Machine
from gale.importers.members import MemberPlanner, as_name, with_reachable_mode
from gale.importers.model import (
    NAMES_LOST,
    BoundAddress,
    Effect,
    ForeignServer,
    ForeignService,
    Imported,
    Note,
    PlanNotes,
)

MEMBERS_MAX = 100_000  # This limit is for all services together.
ADDRESSES_MAX = 256  # This limit is for one service, which must fit into one entry of the log.
SLOW_START_MAX_MS = 3_600_000
CLIENTS_HIDDEN = "servers see the load balancer's address in mode l4, and no longer the client's", Effect.DIFFERS
NEEDS_CLIENTS = (
    "its servers may grant access by the client's address, and would see the load balancer's in mode l4: if yours do"
    " not, import again with --hide-clients",
    Effect.LOST,
)
SEPARATE_AFFINITY = (
    "an earlier service has the same servers, but may choose another one for the same client: if that matters, merge"
    " them into one service with several ports"
)


@dataclass(frozen=True, slots=True)
class ImportPlan:
    """An ImportPlan has everything that goes into the new lb.toml, and the notes for the operator."""

    services: tuple[Service, ...]
    origins: dict[str, str]  # This gives the file, line and original name of each service.
    nodes: dict[str, str]  # This maps names to addresses.
    floating: tuple[FloatingAddress, ...]
    public_interface: str
    more_public: tuple[str, ...]
    private_interface: str
    private_address: str  # This is empty if gale-lb finds it by itself, or if it is unknown.
    notes: tuple[Note, ...]
    local_check: dict[str, object]
    address_command: dict[str, tuple[str, ...]]

    @property
    def needs_private_tables(self) -> bool:
        """Return whether the file needs the tables that make gale-lb listen on its private interface."""
        return self.private_interface != self.public_interface or bool(self.private_address)


def plan(
    files: Sequence[Imported],
    machine: Machine,
    sources: Sequence[str] = (),
    interface: str = "",
    hides_clients: bool = False,
) -> ImportPlan:
    """Plan the configuration for all files together. Raises ConfigError.

    `sources` are the source addresses that floating addresses need in mode l4. `interface` overrides the guess of the
    public interface. `hides_clients` also takes services whose servers will no longer see the clients' addresses.
    """
    notes = PlanNotes((note, None) for file in files for note in file.notes)
    files = [
        replace(file, services=tuple(_resolved(service, machine, notes) for service in file.services)) for file in files
    ]
    guess = next(filter(None, machine.public_interfaces(files)))
    public = interface or guess
    services = [with_reachable_mode(service, machine, notes) for file in files for service in file.services]
    _check_member_limit(sum(len(service.servers) for service in services))
    members = MemberPlanner(machine, notes, machine.address_for_nodes(files, public), services)
    usable = []
    for service in services:
        if service.shows_clients and service.keys.mode == "l4":
            notes.add(service.file, service.line, service.name, *(CLIENTS_HIDDEN if hides_clients else NEEDS_CLIENTS))
            if not hides_clients:
                continue
        if servers := members.servers_of(service):
            usable.append((service, servers))
        else:
            advice = "none of its servers can be a node" + (f"; {NAMES_LOST}" if service.keys.server_names else "")
            notes.add(service.file, service.line, service.name, advice)
    services = [service for service, _ in usable]
    vips = [vip for file in files for vip in file.vips]
    moved = floating_addresses(files, services, sources, notes)
    floating = tuple(dict.fromkeys(moved.values()))
    endpoints = EndpointPlanner(machine, public, [vip.address for vip in moved], vips, services, notes)
    planner = _Planner(endpoints, members, notes)
    for service, servers in usable:
        planner.add(service, servers)
    haproxy = HaproxyPorts(files, planner.services, machine)
    check = local_check(files, moved, haproxy, machine, notes)
    haproxy.note_staying(moved, bool(check), notes)
    command = address_command([notifier for file in files for notifier in file.notifiers], moved, machine, notes)

    used = (member.node for service in planner.services for member in service.nodes)
    nodes = {node: members.addresses[node] for node in used if node in members.addresses}
    hosts = {address: address for address in nodes.values()} | members.resolved
    egress = {
        host: machine.interface_with.get(address) or machine.interface_towards(address)
        for host, address in hosts.items()
    }
    # Replies that arrive on the public interface are accepted only if it is the private interface too.
    private = public if public in egress.values() else next(filter(None, egress.values()), public)
    for server in (server for _, servers in usable for server in servers):
        if (name := egress.get(server.host)) and name != private:
            remedy = "gale-lb --config FILE --check says what it needs"
            advice = f"it is behind {name}, and the private interface is {private}: {remedy}"
            notes.add(server.file, server.line, server.host, advice, Effect.DIFFERS)
    # In l2 and l3 the nodes have the services' addresses too, so those cannot be the private address.
    shared = {address for service in planner.services if service.mode != "l4" for address in service.addresses}
    shared.update(vip.address for vip in vips)
    own = next((address for address in machine.addresses.get(private, ()) if address not in shared), "")
    if private == public and own in machine.addresses.get(private, ())[:1]:
        own = ""  # A list of load balancers would open the control plane to the clients.
    renamed = guess if all(vip.interface != public for vip in vips) else ""
    more = tuple(sorted({vip.interface for vip in moved} - {"", public, private, renamed}))
    planned = tuple(planner.services)
    return ImportPlan(
        planned, planner.origins, nodes, floating, public, more, private, own, tuple(notes), check, command
    )


def _resolved(service: ForeignService, machine: Machine, notes: PlanNotes) -> ForeignService:
    """Replace the host names that a service is bound to by their addresses."""
    endpoints = []
    for endpoint in service.endpoints:
        name = endpoint.address
        if name and not is_ip(name) and (address := machine.resolve(name)):
            advice = "gale serves the address that the name has today"
            notes.add(service.file, endpoint.line, f"{name} is {address}", advice, Effect.DIFFERS)
            endpoints.append(replace(endpoint, address=address))
        else:
            endpoints.append(endpoint)
    return replace(service, endpoints=tuple(endpoints))


def _check_member_limit(members: int) -> None:
    if members > MEMBERS_MAX:
        raise ConfigError(f"the services have more than {MEMBERS_MAX} servers together: import a part of them")


class _Listener(NamedTuple):
    """A _Listener is the addresses, protocol and ports of one gale service."""

    line: int
    addresses: tuple[str, ...]
    protocol: str
    ports: list[int]


class _Planner:
    """_Planner builds gale's services one by one, within the limits for all of them together."""

    def __init__(self, endpoints: EndpointPlanner, members: MemberPlanner, notes: PlanNotes) -> None:
        self._endpoints = endpoints
        self._members = members
        self._notes = notes
        self._count = 0  # This counts the members of all services.
        self._networks = 0
        self._server_names = 0
        self._pools_with_affinity: set[frozenset[str]] = set()
        self.services: list[Service] = []
        self.origins: dict[str, str] = {}

    def add(self, service: ForeignService, servers: Sequence[ForeignServer]) -> None:
        """Add an imported service. It becomes several gale services if its endpoints do not fit into one."""
        file = service.file
        endpoints = tuple(self._endpoints.take(service, servers))
        if not endpoints:
            self._notes.add(file, service.line, service.name, "gale cannot serve any of its addresses")
        keys = service.keys
        if keys.slow_start_ms > SLOW_START_MAX_MS:
            self._notes.add(file, service.line, service.name, "a slow start takes an hour at most", Effect.DIFFERS)
            keys = replace(keys, slow_start_ms=SLOW_START_MAX_MS)
        if keys.balance != "hash" and (keys.mode != "l4" or keys.affinity != "none"):
            what = "counts connections" if keys.balance == "least_connections" else "takes turns"
            advice = f"gale {what} only in mode l4 without affinity: it spreads clients by a hash and the weights"
            self._notes.add(file, service.balance_line, keys.balance.replace("_", " "), advice, Effect.DIFFERS)
            keys = replace(keys, balance="hash")
        service = replace(service, keys=keys)
        fixed_ports = keys.mode == "l4" and any(server.port or server.port_offset for server in servers)
        for listener in _listeners(endpoints, fixed_ports):
            if len(self.services) == SERVICES_MAX:
                self._notes.add(file, listener.line, service.name, f"gale has {SERVICES_MAX} services at most")
            elif fixed_ports and len(listener.ports) > 1:
                advice = "gale forwards a port range to the same ports on the nodes: write a service for each port"
                self._notes.add(file, listener.line, f"ports {', '.join(ranges(listener.ports))}", advice)
            elif not all(0 < listener.ports[0] + server.port_offset <= PORT_MAX for server in servers):
                self._notes.add(file, listener.line, service.name, "the offset of a server leads to no valid port")
            else:
                self._add(service, servers, listener)

    def _add(self, foreign: ForeignService, servers: Sequence[ForeignServer], listener: _Listener) -> None:
        """Add one gale service. In mode l4, its target port is the most common port of its servers."""
        self._count += len(servers)
        _check_member_limit(self._count)
        self._networks += foreign.keys.network_count
        if self._networks > NETWORKS_MAX:
            raise ConfigError(
                f"the services have more than {NETWORKS_MAX} networks in their lists: import a part of them"
            )
        self._server_names += len(foreign.keys.server_names)
        if self._server_names > SERVER_NAMES_MAX:
            raise ConfigError(f"the services have more than {SERVER_NAMES_MAX} server names: import a part of them")
        port = listener.ports[0]
        servers = [
            replace(server, port=port + server.port_offset) if server.port_offset else server for server in servers
        ]
        common_port = Counter(server.port or port for server in servers).most_common(1)[0][0]
        service = replace(
            foreign.keys,
            name=self._name(foreign.name, port),
            port=port,
            target_port=common_port if foreign.keys.mode == "l4" else port,
            addresses=listener.addresses,
            protocols=(listener.protocol,),
            ports=ranges(listener.ports[1:]),
        )
        self._members.note_ip_versions(service, servers)
        hosts = frozenset(server.host for server in servers if not server.priority)
        if service.affinity == "client" and (len(hosts) > 1 or not all(map(is_ip, hosts))):
            if hosts in self._pools_with_affinity:
                self._notes.add(foreign.file, listener.line, foreign.name, SEPARATE_AFFINITY, Effect.DIFFERS)
            self._pools_with_affinity.add(hosts)
        self.services.append(self._members.fill(service, servers))
        self.origins[service.name] = f"{foreign.file}:{foreign.line}: {foreign.name}"

    def _name(self, wanted: str, port: int) -> str:
        """Return a unique service name, by appending the port and then a number if necessary."""
        base = as_name(wanted)[:52] or "service"
        number = len(self.services)
        name = base if base not in self.origins else f"{base}-{port}"
        while name in self.origins:
            name = f"{base}-{port}-{number}"
            number += 1
        return name


def _listeners(endpoints: Iterable[BoundAddress], fixed_ports: bool) -> Iterator[_Listener]:
    """Group endpoints into as few gale services as possible.

    One service can have several ports on the same addresses, provided that the nodes use the same ports. That is not so
    with `fixed_ports`, where each server listens on its own port whichever port the client connects to.
    """
    by_ports: dict[tuple[int, int, str, bool], list[BoundAddress]] = {}
    for endpoint in endpoints:
        group = (endpoint.first_port, endpoint.last_port, endpoint.protocol, not endpoint.address)
        by_ports.setdefault(group, []).append(endpoint)
    merged: dict[object, _Listener] = {}
    for (first, last, protocol, _), same in by_ports.items():
        for start in range(0, len(same), ADDRESSES_MAX):
            addresses = tuple(endpoint.address for endpoint in same[start : start + ADDRESSES_MAX] if endpoint.address)
            key = (addresses, protocol, fixed_ports and first)
            listener = merged.setdefault(key, _Listener(same[0].line, addresses, protocol, []))
            listener.ports.extend(range(first, last + 1))
    yield from merged.values()
