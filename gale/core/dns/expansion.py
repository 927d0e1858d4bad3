"""Derives the configuration in force by replacing each host name with the addresses that the log has for it."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

from gale.core.config.hostnames import DNS_PREFIX
from gale.core.config.listed_node import ListedNode
from gale.core.config.service import NO_MEMBERS, Member, Service, ip_version
from gale.core.config.shared_config import SharedConfig, SharedEntry
from gale.core.state.cluster_state import Answer

NAME_MAX = 64  # A node's name has at most this many characters.


@dataclass(frozen=True)
class ExpandedConfig(SharedConfig):
    """An ExpandedConfig has addresses in place of the host names in its `services` and `nodes`.

    Its entries, tables and hashes are those of the configuration as it was written.
    """

    source: SharedConfig = field(default_factory=SharedConfig)
    answers: Mapping[str, Answer] = field(default_factory=dict)

    def __hash__(self) -> int:
        return hash(self.source)

    @property
    def written(self) -> SharedConfig:
        return self.source

    @cached_property
    def entries(self) -> Mapping[str, SharedEntry]:
        return self.source.entries

    @cached_property
    def hash(self) -> str:
        return self.source.hash

    @cached_property
    def digest(self) -> str:
        return self.source.digest

    @cached_property
    def pairs(self) -> Mapping[str, str]:
        return self.source.pairs

    @cached_property
    def commands(self) -> frozenset[tuple[str, ...]]:
        return self.source.commands

    def tables(self) -> dict[str, Any]:
        return self.source.tables()

    @cached_property
    def hostnames_by_address(self) -> Mapping[str, list[str]]:
        names: dict[str, list[str]] = {}
        for name, answer in sorted(self.answers.items()):
            for address in answer.addresses:
                names.setdefault(address, []).append(name)
        return names


def expanded(written: SharedConfig, answers: Mapping[str, Answer], before: SharedConfig) -> SharedConfig:
    """Return the configuration in force. Services that are equal in `before` remain the same objects.

    A member whose name has never had an answer stays as it is. Like a member whose node has not checked in yet, it lets
    the members that it replaces go on serving.
    """
    if not written.hostnames:
        return written
    answers = in_use(written, answers)
    expansion = _Expansion(written, answers)
    services = []
    for service in map(expansion.service, written.services):
        old = before.by_name.get(service.name, service)
        services.append(old if old == service else service)
    nodes = tuple(expansion.nodes)
    return ExpandedConfig(written.health, tuple(services), written.floating, nodes, source=written, answers=answers)


def in_use(shared: SharedConfig, answers: Mapping[str, Answer]) -> dict[str, Answer]:
    """Return the answers for those names that the configuration has."""
    return {name: answer for name, answer in answers.items() if name in shared.written.hostnames}


def node_name_at(entry: str, address: str) -> str:
    """Return the name of the node that a [[node]] entry has at one of its addresses, such as "db-fd00--5"."""
    return f"{entry[: NAME_MAX - 1 - max(len(address), len('255.255.255.255'))]}-{address.replace(':', '-')}"


class _Expansion:
    """An _Expansion has the nodes that the [[node]] entries stand for, and expands one service at a time."""

    def __init__(self, written: SharedConfig, answers: Mapping[str, Answer]) -> None:
        # A [[node]] entry may say that two addresses belong to one machine, which is then one server.
        machines = {node.address6: node.address for node in written.nodes if node.address6}
        self._servers = {
            name: list(dict.fromkeys(machines.get(address, address) for address in answer.addresses))
            for name, answer in answers.items()
        }
        self._dual_stack = set(machines.values())
        self._entries = written.by_hostname
        self.nodes = [node for node in written.nodes if not node.hostname]
        # An address has one node. An entry that finds the address taken joins its services as a member on that node.
        self._guests: list[tuple[ListedNode, str]] = []
        self._by_address = {node.address: node for node in self.nodes}
        names = {node.name for node in written.nodes}
        for entry in sorted(self._entries.values(), key=lambda entry: entry.name):
            for address in self._servers.get(entry.hostname, ()):
                if address in self._by_address:
                    self._guests.append((entry, address))
                    continue
                name = node_name_at(entry.name, address)
                node = replace(entry, name=address if name in names else name, hostname="", address=address)
                names.add(node.name)
                self._by_address[address] = node
                self.nodes.append(node)
        self._guest_keys = {(entry.name, address) for entry, address in self._guests}
        self._address_of = {node.name: node.address for node in self.nodes if node.address}

    def service(self, service: Service) -> Service:
        """Return the service with members, exceptions and drains for the addresses behind its host names."""
        mentioned = (*service.by_node, *service.except_nodes, *service.drained_nodes)
        if not (self._guests and not service.nodes) and all(self._addresses(node) is None for node in mentioned):
            return service
        service = replace(
            service,
            except_nodes=self._with_addresses(service.except_nodes),
            drained_nodes=self._with_addresses(service.drained_nodes),
        )
        # A member that is written out takes precedence over an address from DNS.
        taken = {
            (self._address_of.get(member.node, member.node), service.own_port(member)) for member in service.members
        }
        nodes = tuple(self._members(service, service.nodes, taken))
        more_nodes = (*self._members(service, service.more_nodes, taken), *self._guest_members(service, taken))
        # Without NO_MEMBERS, a service whose names have no addresses would take every node.
        return replace(service, nodes=(nodes or NO_MEMBERS) if service.nodes else (), more_nodes=more_nodes)

    def _addresses(self, node: str) -> list[str] | None:
        """Return the addresses behind a member's node, or None if it is no host name or has never had an answer."""
        if node.startswith(DNS_PREFIX):
            return self._servers.get(node.removeprefix(DNS_PREFIX))
        return self._servers.get(self._entries[node].hostname) if node in self._entries else None

    def _can_reach(self, service: Service, address: str) -> bool:
        return ip_version(address) in service.node_versions or address in self._dual_stack

    def _with_addresses(self, nodes: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(sorted({*nodes, *(address for node in nodes for address in self._addresses(node) or ())}))

    def _members(self, service: Service, members: tuple[Member, ...], taken: set[tuple[str, int]]) -> Iterator[Member]:
        for member in members:
            addresses = self._addresses(member.node)
            if addresses is None:
                yield member
            for address in addresses or ():
                if self._can_reach(service, address) and (address, service.own_port(member)) not in taken:
                    taken.add((address, service.own_port(member)))
                    yield self._member_at(service, member, address)

    def _member_at(self, service: Service, member: Member, address: str) -> Member:
        """Return what a member that stands for a host name becomes at one of its addresses."""
        name = self._by_address[address].name if address in self._by_address else address
        if (member.node, address) in self._guest_keys:
            entry = self._entries[member.node]
            member = replace(
                member,
                weight=member.weight or entry.weight,
                backup=member.backup or entry.backup,
                check=member.check or (None if service.check else entry.check),
            )
        return replace(member, node=name, drain=member.drain or service.drains(name, address))

    def _guest_members(self, service: Service, taken: set[tuple[str, int]]) -> Iterator[Member]:
        """Yield the members that a service without `nodes` gets from entries whose address has another node."""

        def serves(node: ListedNode, address: str) -> bool:
            wants = not node.named_only and (not node.services or service.name in node.services)
            return wants and service.takes_implicitly(node.name, address) and self._can_reach(service, address)

        for entry, address in self._guests:
            if serves(entry, address) and not serves(self._by_address[address], address) and (address, 0) not in taken:
                taken.add((address, 0))
                yield self._member_at(service, Member(entry.name), address)
