"""Defines the configuration that all load balancers share, and its hash.

It consists of the health policy, the services, the floating addresses and the listed nodes. The hash covers sorted
pairs of keys and values, so comments, order and spelling ("5s" or "5000ms") do not affect it.
"""

import hashlib
import json
from collections.abc import Container, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple

from gale.core.config.check import Check
from gale.core.config.hostnames import DNS_PREFIX
from gale.core.config.keys import as_of, boolean, duration, key, number, require, texts, to_table
from gale.core.config.listed_node import ListedNode
from gale.core.config.service import OWN, Member, check_text, in_ranges, is_address
from gale.core.config.service import FloatingAddress as FloatingAddress
from gale.core.config.service import Service as Service
from gale.core.versions import FLOATING_SINCE, Version

# A full slot table has this many slots: a power of two, which at 2 bytes each fits into a first-level cache.
SLOTS = 16_384


@dataclass(frozen=True, slots=True)
class HealthPolicy:
    """A HealthPolicy is the table [node_health], which says when a node may receive traffic."""

    checks_before_routing: int = key(number(1, 1_000), 3)
    """A node needs this many good checks in a row before it gets traffic."""
    checks_timeout_ms: int = key(duration, 5_000)
    """A node fails after this long without a good check, which is at least `"1s"`. There are three checks in this time.
    Shortening it does not make a healthy node fail.
    """
    black_list_after_fails: int = key(number(-1, 1_000_000), -1)
    """A node is banned after this many failures, or with -1 never. A service's last member is not banned, and a ban
    ends early if a service has no other member left. This has nothing to do with bans of clients.
    """
    black_list_expiry_ms: int = key(duration, 60_000)
    """Such a ban lasts this long. A node's failures are also forgotten after this long without one."""
    fail_open: bool = key(boolean, False, since=(0, 4))
    """With `true`, a service keeps its nodes when all of them fail, as long as they accept connections. The status
    shows the problem `fail_open` meanwhile. A node that had already failed does not return. In return, gale removes a
    single node up to `checks_timeout` later, or up to two seconds later if the timeout is shorter.
    """

    def validated(self) -> "HealthPolicy":
        for name, ms in (("checks_timeout", self.checks_timeout_ms), ("black_list_expiry", self.black_list_expiry_ms)):
            require(ms >= 1_000, name, f"{ms}ms", 'must be at least "1s"')
        never = "would ban a node that never failed; write -1 to never ban, or 1 or more"
        require(self.black_list_after_fails, "black_list_after_fails", 0, never)
        return self


SharedEntry = Service | FloatingAddress | ListedNode
KINDS: Mapping[type, str] = {Service: "service", FloatingAddress: "floating_address", ListedNode: "node"}
ANY_NODE = Member("")  # This stands for an implicit member, in a service without `nodes`.


class SharedCheck(NamedTuple):
    """A SharedCheck is a check of one node, with the services that depend on it."""

    check: Check
    services: list[str]
    presumed: bool  # All those services presume that the member is healthy (Service.is_presumed_healthy).


class NodeRequirements(NamedTuple):
    """NodeRequirements are the checks and ports that the services require of one node."""

    machine: tuple[Check, ...]  # These checks decide on the whole node.
    checks: Mapping[str, SharedCheck]  # These are the checks of its members, by key.
    ports: tuple[int, ...]  # These are the members' ports that differ from their service's target port.


@dataclass(frozen=True)
class SharedConfig:
    """A SharedConfig is the shared configuration of one file, of one owner, or of all owners together."""

    health: HealthPolicy = HealthPolicy()
    services: tuple[Service, ...] = ()
    floating: tuple[FloatingAddress, ...] = ()
    nodes: tuple[ListedNode, ...] = ()
    abridged: str = ""  # If this is set, an announcement has only a part of the configuration with this hash.

    def __hash__(self) -> int:
        return hash(self.hash)

    @classmethod
    def of(cls, health: HealthPolicy, entries: Iterable[SharedEntry]) -> "SharedConfig":
        """Build a configuration from a mixed sequence of services, floating addresses and nodes."""
        by_kind: dict[type, list[Any]] = {kind: [] for kind in KINDS}
        for entry in entries:
            by_kind[type(entry)].append(entry)
        return cls(health, tuple(by_kind[Service]), tuple(by_kind[FloatingAddress]), tuple(by_kind[ListedNode]))

    def without(self, labels: Container[str]) -> "SharedConfig":
        """Return the configuration without the entries that have these labels."""
        return SharedConfig.of(self.health, (entry for name, entry in self.entries.items() if name not in labels))

    @cached_property
    def entries(self) -> Mapping[str, SharedEntry]:
        """Return all entries by their label, such as "service web"."""
        entries: tuple[SharedEntry, ...] = (*self.services, *self.floating, *self.nodes)
        return {label(entry): entry for entry in entries}

    @cached_property
    def by_name(self) -> Mapping[str, Service]:
        return {service.name: service for service in self.services}

    @cached_property
    def implicit_member_services(self) -> tuple[Service, ...]:
        """Return the services that have no key `nodes`, and therefore take every node that serves them."""
        return tuple(service for service in self.services if not service.nodes)

    @cached_property
    def checks_members(self) -> bool:
        """Return whether load balancers may have to check members on nodes that run gale-node."""
        return any(service.nodes or service.more_nodes or service.check for service in self.services)

    @cached_property
    def _services_by_node(self) -> Mapping[str, list[Service]]:
        by_node: dict[str, list[Service]] = {}
        for service in self.services:
            for node in service.by_node:
                by_node.setdefault(node, []).append(service)
        return by_node

    def services_naming(self, name: str, address: str) -> list[Service]:
        """Return the services that list a node as a member, by its name or its address."""
        return [service for node in dict.fromkeys((name, address)) for service in self._services_by_node.get(node, ())]

    @cached_property
    def exceptions(self) -> Mapping[tuple[str, str], list[str]]:
        """Map a node's name or address, with "drained in" or "left out of", to the services of which that is true."""
        exceptions: dict[tuple[str, str], list[str]] = {}
        for service in self.services:
            for node in {*service.drained_nodes, *(member.node for member in service.members if member.drain)}:
                exceptions.setdefault((node, "drained in"), []).append(service.name)
            for node in service.except_nodes:
                exceptions.setdefault((node, "left out of"), []).append(service.name)
        return exceptions

    def members_on(self, name: str, address: str, services: tuple[str, ...] = ()) -> Iterator[tuple[Service, Member]]:
        """Yield each member on a node, with its service. `services` are those that the node's gale-node names."""
        listed = self.listed.get(name)
        services = listed.services if listed and listed.address else services
        if not (listed and listed.named_only):
            served = (
                candidate for candidate in self.implicit_member_services if not services or candidate.name in services
            )
            yield from ((candidate, ANY_NODE) for candidate in served if candidate.takes_implicitly(name, address))
        for node in dict.fromkeys((name, address)):
            yield from (
                (service, member)
                for service in self._services_by_node.get(node, ())
                for member in service.by_node[node]
            )

    def proxy_ports(self, name: str, address: str, services: tuple[str, ...] = ()) -> Mapping[str, int]:
        """Return the port ranges of a node whose servers expect a PROXY header, each with the header's version."""
        ports = dict[str, int]()
        for service, member in self.members_on(name, address, services) if self._has_proxy_protocol else ():
            if service.proxy_protocol:
                ports |= dict.fromkeys(
                    (str(member.port or service.target_port), *service.ports), service.header_version
                )
        return dict(sorted(ports.items()))

    @cached_property
    def _has_proxy_protocol(self) -> bool:
        return any(service.proxy_protocol for service in self.services)

    @cached_property
    def listed(self) -> Mapping[str, ListedNode]:
        """Return the nodes that load balancers check, by name: [[node]] entries, and addresses that services list."""
        known = {word for node in self.nodes for word in (node.name, node.address)}
        named = (node for node in self._services_by_node if node not in known and is_address(node))
        implied = (ListedNode(name=address, address=address, named_only=True) for address in named)
        return {node.name: node for node in (*self.nodes, *implied) if not node.hostname}

    @cached_property
    def has_ipv6_only_nodes(self) -> bool:
        """Return whether any entry refers to a node by an IPv6 address, which older versions cannot read."""
        excepted = (node for service in self.services for node in (*service.except_nodes, *service.drained_nodes))
        return any(":" in word for word in (*(node.address for node in self.nodes), *self._services_by_node, *excepted))

    @property
    def written(self) -> "SharedConfig":
        """Return the configuration as its owners wrote it, with host names in place of their addresses (core/dns/)."""
        return self

    @cached_property
    def by_hostname(self) -> Mapping[str, ListedNode]:
        """Return the [[node]] entries that have a host name, by the entry's name."""
        return {node.name: node for node in self.nodes if node.hostname}

    @cached_property
    def hostnames(self) -> Mapping[str, list[Service]]:
        """Map each host name that has to be looked up to the services that use it. Call it on `written`."""
        users = {
            node.removeprefix(DNS_PREFIX): list(services)
            for node, services in self._services_by_node.items()
            if node.startswith(DNS_PREFIX)
        }
        for node in self.by_hostname.values():
            implicit = () if node.named_only else self.implicit_member_services
            served = [service for service in implicit if not node.services or service.name in node.services]
            users.setdefault(node.hostname, []).extend((*served, *self._services_by_node.get(node.name, ())))
        return users

    @cached_property
    def hostnames_by_address(self) -> Mapping[str, list[str]]:
        """Map each address that has come from DNS to its host names."""
        return {}

    def hostname_of(self, node: str) -> str:
        """Return the host name that a member's node stands for, or an empty string."""
        if node.startswith(DNS_PREFIX):
            return node.removeprefix(DNS_PREFIX)
        return entry.hostname if (entry := self.written.by_hostname.get(node)) else ""

    @cached_property
    def _requirements_cache(self) -> dict[object, NodeRequirements]:
        return {}

    def requirements(self, name: str, address: str, services: tuple[str, ...] = ()) -> NodeRequirements:
        """Return the checks and ports that the services require of a node. The result is cached."""
        if known := self._requirements_cache.get((name, address, services)):
            return known
        listed = self.listed.get(name)
        default_check = listed.member_check if listed else None
        machine: tuple[Check, ...] = ()
        if listed and listed.check and not default_check:
            probed_ports = {0}
            if listed.check.needs_port:
                probed_ports = {
                    member.port or service.target_port
                    for service, member in self.members_on(name, address, services)
                    if "tcp" in service.protocols or listed.check.udp
                }
            machine = tuple(map(listed.check.on, sorted(probed_ports)))
        checks: dict[str, SharedCheck] = {}
        ports: set[int] = set()
        for service, member in self.members_on(name, address, services):
            ports.add(service.own_port(member))
            if member_check := service.check_of(member, default_check):
                check, check_key = member_check
                _, names, presumed = checks.get(check_key) or SharedCheck(check, [], True)
                names.append(service.name)
                checks[check_key] = SharedCheck(check, names, presumed and service.is_presumed_healthy(member))
        # If the default check is the only one and probes a single port, it decides on the whole node.
        only_default = [shared.presumed for shared in checks.values()] == [True]
        if default_check and not default_check.drain_status and only_default:
            machine = (checks.popitem()[1].check,)
        return self._requirements_cache.setdefault(
            (name, address, services), NodeRequirements(machine, checks, tuple(sorted(ports - {0})))
        )

    @cached_property
    def commands(self) -> frozenset[tuple[str, ...]]:
        """Return the commands that any check runs."""
        checks = [member.check for service in self.services for member in (*service.nodes, *service.more_nodes)]
        checks += [service.check for service in self.services] + [node.check for node in self.nodes]
        return frozenset(check.command for check in checks if check and check.command)

    @property
    def default_addresses(self) -> tuple[str, ...]:
        """Return the addresses at which services without `addresses` are served."""
        return tuple(sorted({address for floating in self.floating for address in floating.public}))

    @cached_property
    def ranged(self) -> Mapping[str, FloatingAddress]:
        """Map the services' addresses that lie in ranges to their floating address, in ascending order."""
        indexes = in_ranges(self.floating, (address for service in self.services for address in service.addresses))
        return {address: self.floating[index] for address, index in indexes.items()}

    @cached_property
    def floating_by_address(self) -> Mapping[str, FloatingAddress]:
        """Map each public address that one load balancer at a time answers for to its floating address."""
        return {
            **self.ranged,
            **{ip: floating for floating in self.floating if not floating.routed for ip in floating.public},
        }

    def canonical(self, unredacted: bool = False) -> Iterator[tuple[str, str]]:
        """Yield the pairs of keys and values, with the keys as an operator writes them. Listed nodes are left out.

        `unredacted` is as for `pairs_of`.
        """
        yield from ((f"node_health.{name}", text) for name, text in pairs_of(self.health).items())
        for entries in (self.services, self.floating):
            for entry in sorted(entries, key=label):
                yield from (
                    (f"{KINDS[type(entry)]}.{entry.name}.{name}", text)
                    for name, text in pairs_of(entry, unredacted).items()
                )

    @cached_property
    def pairs(self) -> Mapping[str, str]:
        return dict(self.canonical())

    def tables(self) -> dict[str, Any]:
        """Return the configuration as the tables of an lb.toml."""
        document: dict[str, Any] = {"node_health": to_table(self.health)}
        if self.routed:
            document["public_interface"] = {"announce": "route"}
        for entry in self.entries.values():
            if not getattr(entry, "named_only", False):
                document.setdefault(KINDS[type(entry)], []).append(table_of(entry))
        default_addresses = list(self.default_addresses)
        for service in document.get("service", ()):
            if service.get("addresses") == default_addresses:
                del service["addresses"]
            elif default_addresses:
                service.setdefault("addresses", [OWN])
        return {name: tables for name, tables in document.items() if tables}

    @cached_property
    def routed(self) -> tuple[str, ...]:
        """Return the public addresses that every load balancer announces to routers."""
        return tuple(address for floating in self.floating if floating.routed for address in floating.public)

    def as_of(self, version: Version) -> "SharedConfig":
        """Return the part of the configuration that this version of gale understands."""
        services = tuple(as_of(service, version) for service in self.services)
        floating = tuple(older for address in self.floating if (older := as_of(address, version)).identifying_addresses)
        return SharedConfig(as_of(self.health, version), services, floating if version >= FLOATING_SINCE else ())

    @property
    def bridged(self) -> tuple[str, ...]:
        """Return the names of the services of mode l2."""
        return tuple(service.name for service in self.services if service.mode == "l2")

    @property
    def floating_sources(self) -> tuple[str, ...]:
        """Return the private addresses that move between load balancers."""
        return tuple(address for floating in self.floating for address in floating.source)

    @cached_property
    def hash(self) -> str:
        """Return the hash of everything but the listed nodes, as 16 hexadecimal digits."""
        return self.abridged or _hashed(list(dict(self.canonical(unredacted=True)).items()))

    @cached_property
    def digest(self) -> str:
        """Return a hash that covers the listed nodes too."""
        return _hashed([self.hash, *(to_table(node) for node in sorted(self.nodes, key=label))])


def _hashed(value: object) -> str:
    return hashlib.sha256(json.dumps(value, separators=(",", ":"), sort_keys=True).encode()).hexdigest()[:16]


def label(entry: SharedEntry) -> str:
    """Return the unique label of an entry, such as "service web" or "node db-1"."""
    return f"{KINDS[type(entry)]} {entry.name}"


def table_of(entry: SharedEntry) -> dict[str, Any]:
    """Return an entry as a table of lb.toml, without the keys that have their defaults."""
    written = to_table(entry)
    if isinstance(entry, Service) and entry.target_port == entry.port:
        written.pop("target_port", None)
    return written


def pairs_of(entry: object, unredacted: bool = False) -> Mapping[str, str]:
    """Return the keys of an entry with their values as text, without secrets.

    With `unredacted`, the texts are those of releases before 0.5.0, which include the queries and arguments of checks.
    Released hashes depend on their order and spelling.
    """
    match entry:
        case Service():
            return entry.unredacted_pairs if unredacted else entry.pairs
        case FloatingAddress():
            pairs = texts(entry) | {"source": ",".join(entry.source) or "none", "prefer": entry.prefer or "any"}
            return pairs | ({"announce": "route"} if entry.routed else {})
        case ListedNode():
            return texts(entry) | {"check": check_text(entry.check, unredacted) if entry.check else ""}
    return dict(sorted(texts(entry).items()))


def differences(first: SharedConfig, second: SharedConfig, locations: tuple[str, str]) -> str:
    """Describe the first key that differs, and count the others. The result is empty if nothing differs.

    `locations` says where each of the two configurations is, such as "in its file".
    """
    if first.hash == second.hash:
        return ""
    first_pairs, second_pairs = first.pairs, second.pairs
    if first.abridged or second.abridged:  # Only the keys that both have can be compared.
        common = first_pairs.keys() & second_pairs.keys()
        first_pairs = {"hash": first.hash, **{key: first_pairs[key] for key in common}}
        second_pairs = {"hash": second.hash, **{key: second_pairs[key] for key in common}}
    keys = sorted(key for key in {*first_pairs, *second_pairs} if first_pairs.get(key) != second_pairs.get(key))
    if not keys:
        return ""
    first_value = first_pairs.get(keys[0], "absent")[:40]
    second_value = second_pairs.get(keys[0], "absent")[:40]
    more = f" (gale-ctl config diff shows {len(keys) - 1} more)" if len(keys) > 1 else ""
    return f"{keys[0]} is {first_value} {locations[0]} and {second_value} {locations[1]}{more}"
