"""Says what an imported configuration is in gale's terms."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from gale.config.services import DEFAULT_SERVICE
from gale.core.access.networks import NETWORKS_MAX
from gale.core.services.change import SERVICES_MAX
from gale.core.services.ports import ranges
from gale.core.services.service import FloatingAddress, Service
from gale.errors import ConfigError
from gale.importers.endpoints import EndpointPlanner, floating_addresses
from gale.importers.machine import Machine
from gale.importers.members import MemberPlanner, as_name
from gale.importers.model import BoundAddress, Effect, ForeignServer, ForeignService, Imported, Note, PlanNotes

MEMBERS_MAX = 100_000  # of all services
ADDRESSES_MAX = 256  # of a service, which must fit into one entry of the log
SLOW_START_MAX_MS = 3_600_000


@dataclass(frozen=True, slots=True)
class ImportPlan:
    services: tuple[Service, ...]
    origins: dict[str, str]  # name of a service -> its file, line and name there
    nodes: dict[str, str]  # name -> address
    floating: tuple[FloatingAddress, ...]
    public_interface: str
    private_interface: str
    private_address: str  # empty if it is unknown
    notes: tuple[Note, ...]


def plan(files: Sequence[Imported], machine: Machine, sources: Sequence[str] = (), interface: str = "") -> ImportPlan:
    """`sources`: unused private addresses, which floating addresses of l4 need. Raises ConfigError."""
    notes = PlanNotes((note, None) for file in files for note in file.notes)
    public = interface or next(filter(None, machine.public_interfaces(files)))
    members = MemberPlanner(machine, notes, machine.address_for_nodes(files, public))
    found = [service for file in files for service in file.services]
    _check_member_limit(sum(len(service.servers) for service in found))
    staffed = []
    for service in found:
        if servers := members.servers_of(service):
            staffed.append((service, servers))
        else:
            notes.add(service.file, service.line, service.name, "no server of it can be a node")
    found, vips = [service for service, _ in staffed], [each for file in files for each in file.vips]
    floating = tuple(floating_addresses(vips, found, sources, notes))
    planner = _Planner(EndpointPlanner(machine, public, [each.name for each in floating], found, notes), members, notes)
    for service, servers in staffed:
        planner.add(service, servers)

    nodes = {member.node: members.addresses[member.node] for service in planner.services for member in service.nodes}
    ways = {
        address: machine.interface_with.get(address) or machine.interface_towards(address) for address in nodes.values()
    }
    # Answers that come by the public interface are only taken if it is the private one too.
    private = public if public in ways.values() else next(filter(None, ways.values()), public)
    for server in (server for _, servers in staffed for server in servers):
        if (way := ways.get(server.host)) and way != private:
            advice = f"it is behind {way}, and the private interface is {private}: gale-lb --check says what it needs"
            notes.add(server.file, server.line, server.host, advice, Effect.DIFFERS)
    # Nodes of l2 and l3 take the addresses of their services too.
    shared = {address for service in planner.services if service.mode != "l4" for address in service.addresses}
    shared.update(each.address for each in vips)
    own = next((address for address in machine.addresses.get(private, ()) if address not in shared), "")
    return ImportPlan(tuple(planner.services), planner.origins, nodes, floating, public, private, own, tuple(notes))


def _check_member_limit(members: int) -> None:
    if members > MEMBERS_MAX:
        raise ConfigError(f"the services have more than {MEMBERS_MAX} servers together: import a part of them")


class _Listener(NamedTuple):
    line: int
    addresses: tuple[str, ...]
    protocol: str
    ports: list[int]


class _Planner:
    def __init__(self, endpoints: EndpointPlanner, members: MemberPlanner, notes: PlanNotes) -> None:
        self._endpoints, self._members, self._notes = endpoints, members, notes
        self._count = 0  # of members
        self._networks = 0
        self.services: list[Service] = []
        self.origins: dict[str, str] = {}

    def add(self, service: ForeignService, servers: Sequence[ForeignServer]) -> None:
        file, endpoints = service.file, tuple(self._endpoints.take(service))
        if not endpoints:
            self._notes.add(file, service.line, service.name, "gale can serve it at no address")
        keys = service.keys
        if keys.slow_start_ms > SLOW_START_MAX_MS:
            self._notes.add(file, service.line, service.name, "a slow start takes an hour at most", Effect.DIFFERS)
            keys = replace(keys, slow_start_ms=SLOW_START_MAX_MS)
        if keys.balance == "least_connections" and (keys.mode != "l4" or keys.affinity != "none"):
            advice = "gale counts connections only in mode l4 without affinity: it spreads clients evenly, by weight"
            self._notes.add(file, service.balance_line, "least connections", advice, Effect.DIFFERS)
            keys = replace(keys, balance="hash")
        service = replace(service, keys=keys)
        fixed_ports = keys.mode == "l4" and any(server.port for server in servers)
        for listener in _listeners(endpoints, fixed_ports):
            if len(self.services) == SERVICES_MAX:
                self._notes.add(file, listener.line, service.name, f"gale has {SERVICES_MAX} services at most")
            elif fixed_ports and len(listener.ports) > 1:
                advice = "gale sends a range to the same ports on nodes: write a service for each port"
                self._notes.add(file, listener.line, f"ports {', '.join(ranges(listener.ports))}", advice)
            else:
                self._add(service, servers, listener)

    def _add(self, foreign: ForeignService, servers: Sequence[ForeignServer], listener: _Listener) -> None:
        self._count += len(servers)
        _check_member_limit(self._count)
        self._networks += foreign.keys.network_count
        if self._networks > NETWORKS_MAX:
            raise ConfigError(
                f"the services have more than {NETWORKS_MAX} networks in their lists: import a part of them"
            )
        port = listener.ports[0]
        usual = Counter(server.port or port for server in servers).most_common(1)[0][0]
        service = replace(
            foreign.keys,
            name=self._name(foreign.name, port) if self.services else DEFAULT_SERVICE,
            port=port,
            target_port=usual if foreign.keys.mode == "l4" else port,
            addresses=listener.addresses,
            protocols=(listener.protocol,),
            ports=ranges(listener.ports[1:]),
        )
        self.services.append(self._members.fill(service, servers))
        self.origins[service.name] = f"{foreign.file}:{foreign.line}: {foreign.name}"

    def _name(self, wanted: str, port: int) -> str:
        base, number = as_name(wanted)[:52] or "service", len(self.services)
        name = base if base not in self.origins else f"{base}-{port}"
        while name in self.origins:
            name, number = f"{base}-{port}-{number}", number + 1
        return name


def _listeners(endpoints: Iterable[BoundAddress], fixed_ports: bool) -> Iterator[_Listener]:
    """What one service of gale can have: ports at the same addresses, if nodes use them too. `fixed_ports`: servers
    listen at a port of their own, wherever clients connect to."""
    by_ports: dict[tuple[int, int, str, bool], list[BoundAddress]] = {}
    for endpoint in endpoints:
        by_ports.setdefault(
            (endpoint.first_port, endpoint.last_port, endpoint.protocol, not endpoint.address), []
        ).append(endpoint)
    merged: dict[object, _Listener] = {}
    for (first, last, protocol, _), same in by_ports.items():
        for start in range(0, len(same), ADDRESSES_MAX):
            addresses = tuple(endpoint.address for endpoint in same[start : start + ADDRESSES_MAX] if endpoint.address)
            key = (addresses, protocol, fixed_ports and first)
            merged.setdefault(key, _Listener(same[0].line, addresses, protocol, [])).ports.extend(
                range(first, last + 1)
            )
    yield from merged.values()
