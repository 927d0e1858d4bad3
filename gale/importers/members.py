"""Converts imported servers into members of services, which keep their ports, weights and checks.

Servers with the same address become one node, even if they belong to different services.
"""

import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from ipaddress import ip_address
from math import gcd

from gale.core.admin_commands import WEIGHT_MAX
from gale.core.names import is_name
from gale.core.services.check import OWN_PORT, PING, TCP
from gale.core.services.service import KEEP, NODES_MAX, RESET, Member, Service, is_address
from gale.importers.addresses import is_ip
from gale.importers.machine import Machine
from gale.importers.model import Effect, ForeignServer, ForeignService, PlanNotes


def as_name(text: str) -> str:
    """Convert a text to a valid name for a node or a service. The result may be empty."""
    return re.sub(r"[^A-Za-z0-9._-]+", "-", text).lstrip("._-")[:64]


class MemberPlanner:
    """A MemberPlanner chooses the servers that gale can use, names their nodes, and notes what differs."""

    def __init__(self, machine: Machine, notes: PlanNotes, own: str) -> None:
        """Create the planner. `own` is the local address that replaces loopback addresses of servers."""
        self._machine = machine
        self._own = own
        self._notes = notes
        self._names: dict[str, str] = {}  # This maps addresses to node names.
        self.addresses: dict[str, str] = {}  # This maps node names to addresses.

    def servers_of(self, service: ForeignService) -> list[ForeignServer]:
        """Return the servers that can become members, with host names resolved to addresses."""
        same: dict[object, ForeignServer] = {}
        for server in self._reachable(service):
            key = server.host, server.port, server.backup, server.check
            if first := same.get(key):  # A server that is listed twice gets both shares.
                same[key] = replace(first, weight=first.weight + server.weight)
            else:
                same[key] = server
        servers = list(same.values())
        if service.one_server:
            ranked = sorted(servers, key=lambda server: server.backup)
            servers = [replace(server, backup=rank > 0, weight=1) for rank, server in enumerate(ranked)]
        kept: list[ForeignServer] = []
        has_backup = False
        for server in servers:
            if server.backup and has_backup and (service.one_server or service.one_backup):
                advice = "gale would use all backups at once, so only the first is kept: add this one if that is fine"
                self._note(server, advice)
            elif len(kept) == NODES_MAX:
                self._note(server, f"a service lists {NODES_MAX} nodes at most")
            else:
                kept.append(server)
                has_backup |= server.backup
        return kept

    def fill(self, service: Service, servers: Sequence[ForeignServer]) -> Service:
        """Return the service with the servers as its members. If all have the same check, it becomes the service's."""
        divisor = gcd(*(server.weight for server in servers))
        heaviest = max(WEIGHT_MAX, max(server.weight for server in servers) // divisor)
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
            weight = max(1, server.weight // divisor * WEIGHT_MAX // heaviest)
            own_port = port if service.mode == "l4" and port != service.target_port else 0
            member = Member(self._name(server), own_port, weight if weight > 1 else 0, server.backup, check)
            if members.setdefault(member.name, member) is not member:
                self._note(server, "the service has this address and port already")
        nodes = tuple(members.values())
        service = replace(service, on_failure=self._on_failure(service, servers))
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
        """Yield the servers that gale can send traffic to, with their IPv4 addresses. The others get a note."""
        for server in service.servers:
            host = server.host if is_ip(server.host) else self._machine.resolve(server.host)
            if host is None:
                self._note(server, "this machine knows no IPv4 address for the name: write the address into the file")
            elif (address := ip_address(host)).version == 6:
                self._note(server, "a node needs an IPv4 address; an address6 can only be added to that")
            elif address.is_unspecified:
                self._note(server, "gale forwards to its nodes, not to the address that the client connected to")
            elif (address.is_loopback or host in self._machine.interface_with) and service.keys.mode != "l4":
                self._note(server, "only mode l4 reaches a server on the load balancer itself")
            elif address.is_loopback and not self._own:
                self._note(server, "write an address of the load balancer itself on which the server listens")
            elif address.is_multicast or host == "255.255.255.255":
                self._note(server, "it is a multicast or broadcast address")
            elif server.weight == 0:
                self._note(server, "its weight is 0: add it to the service's nodes when it is ready")
            elif address.is_loopback:
                advice = f"gale cannot reach loopback addresses: let the server listen on {self._own}"
                self._note(server, advice, Effect.DIFFERS)
                yield replace(server, host=self._own)
            elif host == server.host:
                yield server
            else:
                advice = "gale keeps the address that the name has today"
                self._notes.add(server.file, server.line, f"{server.host} is {host}", advice, Effect.DIFFERS)
                yield replace(server, host=host)

    def _name(self, server: ForeignServer) -> str:
        """Return the name of a server's node: the first usable name that its address had, or else the address."""
        if server.host not in self._names:
            wanted = as_name(server.name)
            is_usable = is_name(wanted) and not is_address(wanted) and wanted not in self.addresses
            name = wanted if is_usable else server.host
            self._names[server.host] = name
            self.addresses[name] = server.host
        return self._names[server.host]

    def _note(self, server: ForeignServer, advice: str, effect: Effect = Effect.LOST) -> None:
        self._notes.add(server.file, server.line, f"{server.name} {server.host}".strip(), advice, effect)
