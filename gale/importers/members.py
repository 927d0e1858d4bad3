"""Converts imported servers into members of services, which keep their ports, weights and checks.

Servers with the same address become one node, even if they belong to different services.
"""

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace
from ipaddress import ip_address
from math import gcd

from gale.core.admin.admin_commands import WEIGHT_MAX
from gale.core.config.check import OWN_PORT, PING, TCP
from gale.core.config.hostnames import DNS_PREFIX, host_name
from gale.core.config.keys import node_address6
from gale.core.config.limits import CONNECTIONS_MAX
from gale.core.config.service import KEEP, NODES_MAX, RESET, Member, Service, ip_version, is_address
from gale.core.text.names import is_name
from gale.importers.addresses import is_ip
from gale.importers.machine import Machine
from gale.importers.model import Effect, ForeignServer, ForeignService, PlanNotes


def as_name(text: str) -> str:
    """Convert a text to a valid name for a node or a service. The result may be empty."""
    return re.sub(r"[^A-Za-z0-9._-]+", "-", text).lstrip("._-")[:64]


def with_reachable_mode(service: ForeignService, machine: Machine, notes: PlanNotes) -> ForeignService:
    """Change a service to mode l4 if the load balancers are its servers too. A sorry server is not worth that."""
    hosts = (server.host for server in service.servers if server.check or not server.priority)
    if service.keys.mode == "l4" or not any(host in machine.interface_with or host == "127.0.0.1" for host in hosts):
        return service
    advice = (
        "it gets mode l4, because a server runs on this load balancer: the servers no longer see the client's address,"
        " must listen on their own addresses, and must not keep the service's address on lo"
    )
    notes.add(service.file, service.line, service.name, advice, Effect.DIFFERS)
    servers = tuple(  # Direct routing and tunnels use a server's port only for its check.
        replace(server, port=None, check=server.check.on(server.port) if server.check and server.port else server.check)
        for server in service.servers
    )
    return replace(service, keys=replace(service.keys, mode="l4"), servers=servers)


def _has_ipv6_clients(service: ForeignService) -> bool:
    return any(":" in endpoint.address for endpoint in service.endpoints)


def _ports_of(server: ForeignServer, service: ForeignService) -> int:
    """Return the ports at which a server listens for clients and for its check, as a bit mask."""
    ports = 1 << server.port if server.port else 0
    for endpoint in () if server.port else service.endpoints:
        bound = (2 << endpoint.last_port) - (1 << endpoint.first_port)
        ports |= bound << server.port_offset if server.port_offset > 0 else bound >> -server.port_offset
    if server.check and not server.check.needs_port and server.check.probed_port:
        ports |= 1 << server.check.probed_port
    return ports


class MemberPlanner:
    """A MemberPlanner chooses the servers that gale can use, names their nodes, and notes what differs."""

    def __init__(self, machine: Machine, notes: PlanNotes, own: str, services: Sequence[ForeignService]) -> None:
        """Create the planner. `own` is the local address that replaces loopback addresses of servers."""
        self._machine = machine
        self._own = own
        self._notes = notes
        self._names: dict[str, str] = {}  # This maps addresses to node names.
        self.addresses: dict[str, str] = {}  # This maps node names to addresses.
        self.resolved: dict[str, str] = {}  # This maps the servers' host names to an address that they have today.
        # For each address of this machine, these are the ports of `own` that its servers need, as a bit mask.
        self._local_ports = {own: 0}
        for service in services:
            for server in service.servers:
                if server.host == own:
                    self._local_ports[own] |= _ports_of(server, service)
        self._all_local_ports = self._local_ports[own]

    def servers_of(self, service: ForeignService) -> list[ForeignServer]:
        """Return the servers that can become members, with their priorities numbered from 0 without gaps."""
        same: dict[object, ForeignServer] = {}
        for server in self._reachable(service):
            key = server.host, server.port, server.port_offset, server.priority, server.check
            if first := same.get(key):  # A server that is listed twice gets both shares, and both maxima.
                maxima = first.max_connections, server.max_connections
                same[key] = replace(
                    first, weight=first.weight + server.weight, max_connections=sum(maxima) if all(maxima) else 0
                )
            elif len(same) == NODES_MAX:
                self._note(server, f"a service lists {NODES_MAX} nodes at most")
            else:
                same[key] = server
        priorities = sorted({server.priority for server in same.values()})
        ranks = {priority: rank for rank, priority in enumerate(priorities)}
        return [replace(server, priority=ranks[server.priority]) for server in same.values()]

    def fill(self, service: Service, servers: Sequence[ForeignServer]) -> Service:
        """Return the service with the servers as its members. A check or maximum that all share goes to the service."""
        weights: dict[int, list[int]] = defaultdict(list)  # Weights count only among the servers of one priority.
        for server in servers:
            weights[server.priority].append(server.weight)
        divisors = {priority: gcd(*same) for priority, same in weights.items()}
        heaviest = max(WEIGHT_MAX, *(server.weight // divisors[server.priority] for server in servers))
        is_ordered = any(server.priority > 1 for server in servers)
        members: dict[str, Member] = {}
        for server in servers:
            port = server.port or service.port
            check = server.check
            if "tcp" in service.protocols and (service.mode == "l4" or port == service.port):
                check = replace(check, tcp=OWN_PORT) if check and check.tcp == port else check
                check = None if check == TCP else check
            elif check:  # The check goes to the server's port, although traffic in l2 and l3 does not.
                check = check.on(port)
            elif "tcp" not in service.protocols:
                check = PING
                self._note(server, "gale checks it by ping, which it must answer", Effect.DIFFERS)
            weight = max(1, server.weight // divisors[server.priority] * WEIGHT_MAX // heaviest)
            own_port = port if service.mode == "l4" and port != service.target_port else 0
            member = Member(self._name(server), own_port, weight if weight > 1 else 0, check=check)
            if server.max_connections <= CONNECTIONS_MAX:
                member = replace(member, max_connections=server.max_connections)
            else:
                self._note(server, f"it gets no maximum, because gale's highest is {CONNECTIONS_MAX}", Effect.DIFFERS)
            if server.priority:
                member = replace(member, priority=server.priority) if is_ordered else replace(member, backup=True)
            if members.setdefault(member.name, member) is not member:
                self._note(server, "the service has this address and port already")
        nodes = tuple(members.values())
        if service.mode == "l3" and any(":" in server.host for server in servers):
            service = replace(service, tunnel="ipv6")  # Nodes without IPv6 still get an IPv4 tunnel.
        service = replace(service, on_failure=self._on_failure(service, servers))
        if len({member.max_connections for member in nodes}) == 1:
            service = replace(service, max_connections=nodes[0].max_connections)
            nodes = tuple(replace(member, max_connections=0) for member in nodes)
        if nodes[0].check and all(member.check == nodes[0].check for member in nodes):
            return replace(service, check=nodes[0].check, nodes=tuple(replace(member, check=None) for member in nodes))
        return replace(service, nodes=nodes)

    def _on_failure(self, service: Service, servers: Sequence[ForeignServer]) -> str:
        """Choose one `on_failure` for the whole service.

        If any server asks for resets, they win, because they may be what keeps clients away from a former primary.
        """
        asked = {server.on_failure for server in servers}
        if RESET not in asked:
            # A check that only gale runs must not end TCP connections. UDP flows are better off on another server.
            return KEEP if KEEP in asked or "tcp" in service.protocols else ""
        for server in servers:
            if server.on_failure == KEEP:
                advice = 'its connections are reset too when it fails, because on_failure = "reset" is set per service'
                self._note(server, advice, Effect.DIFFERS)
        return RESET

    def _reachable(self, service: ForeignService) -> Iterator[ForeignServer]:
        """Yield the servers that gale can send traffic to. The others get a note."""
        for server in service.servers:
            if server.weight == 0:
                self._note(server, "its weight is 0: add it to the service's nodes when it is ready")
            elif is_ip(server.host):
                yield from self._at(server.host, server, service)
            else:
                yield from self._by_name(server, service)

    def _by_name(self, server: ForeignServer, service: ForeignService) -> Iterator[ForeignServer]:
        """Yield a server that has a host name. It keeps the name, unless that stands for the load balancer itself."""
        if server.host.startswith("_"):
            self._note(server, "gale does not read SRV records: write a name with A records, and a port")
            return
        address = "127.0.0.1" if server.host.lower() == "localhost" else self._machine.resolve(server.host)
        if address and (ip_address(address).is_loopback or ip_address(address).is_unspecified):
            yield from self._at(address, server, service)
            return
        try:
            name = host_name(server.host)
        except ValueError:
            self._note(server, "it is neither an address nor a host name")
            return
        if service.keys.mode != "l4" or _has_ipv6_clients(service):
            address = address or self._machine.resolve6(server.host)
        if address:
            self.resolved[name] = address
        else:
            self._note(
                server, "this machine finds no IPv4 address for it: it gets no clients until then", Effect.DIFFERS
            )
        advice = "gale uses every address of a name, and follows its changes with /etc/hosts and /etc/resolv.conf"
        self._note(server, advice, Effect.DIFFERS)
        yield replace(server, host=name)

    def _at(self, host: str, server: ForeignServer, service: ForeignService) -> Iterator[ForeignServer]:
        """Yield a server that has the address `host`, if a node can have it."""
        address = ip_address(host)
        if address.version == 6 and not address.is_loopback:
            yield from self._over_ipv6(server, service)
        elif address.is_unspecified:
            self._note(server, "gale forwards to its nodes, not to the address that the client connected to")
        elif (address.is_loopback or host in self._machine.interface_with) and service.keys.mode != "l4":
            self._note(server, "only mode l4 reaches a server on the load balancer itself")
        elif address.is_loopback and not self._own:
            self._note(server, "write an address of the load balancer itself on which the server listens")
        elif address.is_multicast or host == "255.255.255.255":
            self._note(server, "it is a multicast or broadcast address")
        elif address.is_loopback:
            yield from self._from_loopback(host, server, _ports_of(server, service))
        else:
            yield server

    def _from_loopback(self, host: str, server: ForeignServer, ports: int) -> Iterator[ForeignServer]:
        """Move a server from a loopback address to this machine's own, unless another server needs its port there."""
        if ports & self._all_local_ports & ~self._local_ports.get(host, 0):
            advice = (
                f"gale cannot reach loopback addresses, and another local server needs the same port on {self._own}:"
                " give one of them another port, and import again"
            )
            self._note(server, advice)
            return
        self._local_ports[host] = self._local_ports.get(host, 0) | ports
        self._all_local_ports |= ports
        advice = f"gale cannot reach loopback addresses: let the server listen on {self._own}"
        self._note(server, advice, Effect.DIFFERS)
        yield replace(server, host=self._own)

    def _over_ipv6(self, server: ForeignServer, service: ForeignService) -> Iterator[ForeignServer]:
        """Yield a server that has an IPv6 address, if a node can have that and some clients can reach it."""
        try:
            address = node_address6(server.host)
        except ValueError as error:
            self._note(server, f"its address {error}")
            return
        if service.keys.mode == "l4" and not _has_ipv6_clients(service):
            self._note(server, "in mode l4, only IPv6 clients reach an IPv6 server: give the service an IPv6 address")
        else:
            yield replace(server, host=address)

    def note_ip_versions(self, service: Service, servers: Sequence[ForeignServer]) -> None:
        """Note the servers of an l4 service that get only some of its clients, or none, because of their IP version."""
        for server in servers if service.mode == "l4" else ():
            if is_ip(server.host) and ip_version(server.host) not in service.node_versions:
                self._note(server, "in mode l4, a server gets only clients of its own IP version, and there are none")
            elif service.is_dual_stack_nat:
                self._note(server, "in mode l4, each address gets only the clients of its IP version", Effect.DIFFERS)

    def _name(self, server: ForeignServer) -> str:
        """Return the name of a server's node: the first usable name that its address had, or else the address."""
        if not is_ip(server.host):
            return DNS_PREFIX + server.host
        if server.host not in self._names:
            wanted = as_name(server.name)
            is_usable = is_name(wanted) and not is_address(wanted) and wanted not in self.addresses
            name = wanted if is_usable else server.host
            self._names[server.host] = name
            self.addresses[name] = server.host
        return self._names[server.host]

    def _note(self, server: ForeignServer, advice: str, effect: Effect = Effect.LOST) -> None:
        self._notes.add(server.file, server.line, f"{server.name} {server.host}".strip(), advice, effect)
