"""The configuration that all load balancers must share (health policy, services, floating addresses) and its hash.

The hash covers sorted (key, value) pairs, so comments, order and spelling ("5s" or "5000ms") do not matter.
"""

import hashlib
import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple

from gale.core.services.check import Check
from gale.core.services.keys import as_of, boolean, duration, key, number, require, texts, to_table
from gale.core.services.listed_node import ListedNode
from gale.core.services.service import OWN, Member, check_text, in_ranges, is_address
from gale.core.services.service import FloatingAddress as FloatingAddress
from gale.core.services.service import Service as Service
from gale.core.versions import FLOATING_SINCE, Version

SLOTS = 16_384  # of a service: a power of two, and at 2 bytes each small enough for a first-level cache


@dataclass(frozen=True, slots=True)
class HealthPolicy:
    """When a node may receive traffic."""

    checks_before_routing: int = key(number(1, 1_000), 3)
    checks_timeout_ms: int = key(duration, 5_000)
    black_list_after_fails: int = key(number(-1, 1_000_000), -1)  # -1: nodes are never banned
    black_list_expiry_ms: int = key(duration, 60_000)
    fail_open: bool = key(boolean, False, since=(0, 4))

    def validated(self) -> "HealthPolicy":
        for name, ms in (("checks_timeout", self.checks_timeout_ms), ("black_list_expiry", self.black_list_expiry_ms)):
            require(ms >= 1_000, name, f"{ms}ms", 'the least is "1s"')
        never = "would ban a node that never failed; write -1 to never ban, or 1 and more"
        require(self.black_list_after_fails, "black_list_after_fails", 0, never)
        return self


SharedEntry = Service | FloatingAddress | ListedNode
KINDS: Mapping[type, str] = {Service: "service", FloatingAddress: "floating_address", ListedNode: "node"}
ANY_NODE = Member("")  # in a service without `nodes`


class SharedCheck(NamedTuple):
    """A check of one machine, and the services that depend on it."""

    check: Check
    services: list[str]
    presumed: bool  # by all of them (Service.presumes)


class NodeRequirements(NamedTuple):
    """What the services ask of one node."""

    machine: tuple[Check, ...]  # decide on the whole node
    checks: Mapping[str, SharedCheck]  # of its members, by key
    ports: tuple[int, ...]  # that members have of their own


@dataclass(frozen=True)
class SharedConfig:
    """Of a file, of one owner, or of all owners."""

    health: HealthPolicy = HealthPolicy()
    services: tuple[Service, ...] = ()
    floating: tuple[FloatingAddress, ...] = ()
    nodes: tuple[ListedNode, ...] = ()
    abridged: str = ""  # in announcements: this is only a part, of the configuration with this hash

    def __hash__(self) -> int:
        return hash(self.hash)

    @classmethod
    def of(cls, health: HealthPolicy, entries: Iterable[SharedEntry]) -> "SharedConfig":
        found: dict[type, list[Any]] = {kind: [] for kind in KINDS}
        for entry in entries:
            found[type(entry)].append(entry)
        return cls(health, tuple(found[Service]), tuple(found[FloatingAddress]), tuple(found[ListedNode]))

    @cached_property
    def entries(self) -> Mapping[str, SharedEntry]:
        """By label."""
        found: tuple[SharedEntry, ...] = (*self.services, *self.floating, *self.nodes)
        return {label(entry): entry for entry in found}

    @cached_property
    def by_name(self) -> Mapping[str, Service]:
        return {service.name: service for service in self.services}

    @cached_property
    def implicit_member_services(self) -> tuple[Service, ...]:
        """Those without `nodes`."""
        return tuple(service for service in self.services if not service.nodes)

    @cached_property
    def checks_members(self) -> bool:
        """Whether load balancers may have to check members on nodes with gale-node."""
        return any(service.nodes or service.more_nodes or service.check for service in self.services)

    @cached_property
    def _services_by_node(self) -> Mapping[str, list[Service]]:
        found: dict[str, list[Service]] = {}
        for service in self.services:
            for node in service.by_node:
                found.setdefault(node, []).append(service)
        return found

    def services_naming(self, name: str, address: str) -> list[Service]:
        """The services that have a node among their `nodes`."""
        return [service for node in dict.fromkeys((name, address)) for service in self._services_by_node.get(node, ())]

    @cached_property
    def exceptions(self) -> Mapping[tuple[str, str], list[str]]:
        """Map a node's name or address, with "drained in" or "left out of", to the services of which that is true."""
        found: dict[tuple[str, str], list[str]] = {}
        for service in self.services:
            for node in {*service.drained_nodes, *(member.node for member in service.members if member.drain)}:
                found.setdefault((node, "drained in"), []).append(service.name)
            for node in service.except_nodes:
                found.setdefault((node, "left out of"), []).append(service.name)
        return found

    def members_on(self, name: str, address: str, services: tuple[str, ...] = ()) -> Iterator[tuple[Service, Member]]:
        """A node's members. `services`: those that its gale-node names."""
        listed = self.listed.get(name)
        services = listed.services if listed and listed.address else services
        if not (listed and listed.named_only):
            served = (each for each in self.implicit_member_services if not services or each.name in services)
            yield from ((each, ANY_NODE) for each in served if each.takes_implicitly(name, address))
        for node in dict.fromkeys((name, address)):
            yield from (
                (service, member)
                for service in self._services_by_node.get(node, ())
                for member in service.by_node[node]
            )

    def proxy_ports(self, name: str, address: str, services: tuple[str, ...] = ()) -> tuple[str, ...]:
        """The ranges of a node's ports whose servers expect a PROXY header."""
        found = set[str]()
        for service, member in self.members_on(name, address, services) if self._has_proxy_protocol else ():
            if service.proxy_protocol:
                found |= {str(member.port or service.target_port), *service.ports}
        return tuple(sorted(found))

    @cached_property
    def _has_proxy_protocol(self) -> bool:
        return any(each.proxy_protocol for each in self.services)

    @cached_property
    def listed(self) -> Mapping[str, ListedNode]:
        """The nodes that load balancers check, by name: those of [[node]], and addresses that only services name."""
        known = {word for node in self.nodes for word in (node.name, node.address)}
        named = (node for node in self._services_by_node if node not in known and is_address(node))
        return {
            each.name: each for each in (*self.nodes, *(ListedNode(name=a, address=a, named_only=True) for a in named))
        }

    @cached_property
    def _requirements_cache(self) -> dict[object, NodeRequirements]:
        return {}

    def requirements(self, name: str, address: str, services: tuple[str, ...] = ()) -> NodeRequirements:
        if known := self._requirements_cache.get((name, address, services)):
            return known
        listed, checks, ports = self.listed.get(name), dict[str, SharedCheck](), set[int]()
        default_check, machine = listed.member_check if listed else None, tuple[Check, ...]()
        if listed and listed.check and not default_check:
            members = self.members_on(name, address, services) if listed.check.needs_port else None
            asked = {m.port or s.target_port for s, m in members if "tcp" in s.protocols} if members else {0}
            machine = tuple(map(listed.check.on, sorted(asked)))
        for service, member in self.members_on(name, address, services):
            ports.add(service.own_port(member))
            if found := service.check_of(member, default_check):
                _, names, presumed = checks.get(found.key) or SharedCheck(found.check, [], True)
                names.append(service.name)
                checks[found.key] = SharedCheck(found.check, names, presumed and service.is_presumed_healthy(member))
        if (
            default_check and not default_check.drain_status and [each.presumed for each in checks.values()] == [True]
        ):  # one port is the whole machine
            machine = (checks.popitem()[1].check,)
        return self._requirements_cache.setdefault(
            (name, address, services), NodeRequirements(machine, checks, tuple(sorted(ports - {0})))
        )

    @cached_property
    def commands(self) -> frozenset[tuple[str, ...]]:
        """Those that checks run."""
        checks = [each.check for service in self.services for each in (*service.nodes, *service.more_nodes)]
        checks += [service.check for service in self.services] + [node.check for node in self.nodes]
        return frozenset(check.command for check in checks if check and check.command)

    @property
    def default_addresses(self) -> tuple[str, ...]:
        """Where services without addresses are served."""
        return tuple(sorted({address for each in self.floating for address in each.public}))

    @cached_property
    def ranged(self) -> Mapping[str, FloatingAddress]:
        """The services' addresses that lie in ranges, in ascending order."""
        found = in_ranges(self.floating, (address for service in self.services for address in service.addresses))
        return {address: self.floating[place] for address, place in found.items()}

    @cached_property
    def floating_by_address(self) -> Mapping[str, FloatingAddress]:
        """Each public address that one load balancer at a time answers for."""
        return {**self.ranged, **{ip: each for each in self.floating if not each.routed for ip in each.public}}

    def canonical(self, unredacted: bool = False) -> Iterator[tuple[str, str]]:
        """(key, value) pairs, keys as an operator writes them. Listed nodes are not among them.

        `unredacted` is as for `pairs_of`."""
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
        """As lb.toml has it."""
        found: dict[str, Any] = {"node_health": to_table(self.health)}
        if self.routed:
            found["public_interface"] = {"announce": "route"}
        for entry in self.entries.values():
            if not getattr(entry, "named_only", False):
                found.setdefault(KINDS[type(entry)], []).append(table_of(entry))
        default_addresses = list(self.default_addresses)
        for service in found.get("service", ()):
            if service.get("addresses") == default_addresses:
                del service["addresses"]
            elif default_addresses:
                service.setdefault("addresses", [OWN])
        return {name: tables for name, tables in found.items() if tables}

    @property
    def routed(self) -> tuple[str, ...]:
        """Public addresses that every load balancer announces to routers."""
        return tuple(address for each in self.floating if each.routed for address in each.public)

    def as_of(self, version: Version) -> "SharedConfig":
        """The part that this version of gale understands."""
        services = tuple(as_of(service, version) for service in self.services)
        floating = tuple(older for each in self.floating if (older := as_of(each, version)).identifying_addresses)
        return SharedConfig(as_of(self.health, version), services, floating if version >= FLOATING_SINCE else ())

    @property
    def bridged(self) -> tuple[str, ...]:
        """The names of the services of mode l2."""
        return tuple(service.name for service in self.services if service.mode == "l2")

    @property
    def floating_sources(self) -> tuple[str, ...]:
        """The private addresses that move between load balancers."""
        return tuple(address for each in self.floating for address in each.source)

    @cached_property
    def hash(self) -> str:
        """16 hexadecimal digits."""
        return self.abridged or _hashed(list(dict(self.canonical(unredacted=True)).items()))

    @cached_property
    def digest(self) -> str:
        """A hash that covers the listed nodes too."""
        return _hashed([self.hash, *(to_table(node) for node in sorted(self.nodes, key=label))])


def _hashed(value: object) -> str:
    return hashlib.sha256(json.dumps(value, separators=(",", ":"), sort_keys=True).encode()).hexdigest()[:16]


def label(entry: SharedEntry) -> str:
    return f"{KINDS[type(entry)]} {entry.name}"


def table_of(entry: SharedEntry) -> dict[str, Any]:
    written = to_table(entry)
    if isinstance(entry, Service) and entry.target_port == entry.port:
        written.pop("target_port", None)
    return written


def pairs_of(entry: object, unredacted: bool = False) -> Mapping[str, str]:
    """Return key -> text, without secrets.

    `unredacted` gives the texts of releases before 0.5.0, which have queries and arguments of checks. Released hashes
    depend on their order and spelling."""
    match entry:
        case Service():
            return entry.unredacted_pairs if unredacted else entry.pairs
        case FloatingAddress():
            found = texts(entry) | {"source": ",".join(entry.source) or "none", "prefer": entry.prefer or "any"}
            return found | ({"announce": "route"} if entry.routed else {})
        case ListedNode():
            return texts(entry) | {"check": check_text(entry.check, unredacted) if entry.check else ""}
    return dict(sorted(texts(entry).items()))


def differences(ours: SharedConfig, theirs: SharedConfig, places: tuple[str, str]) -> str:
    """Describe the first key that differs, and count the others. `places` says where each of the two values is.

    The result is empty if nothing differs."""
    if ours.hash == theirs.hash:
        return ""
    mine, other = ours.pairs, theirs.pairs
    if ours.abridged or theirs.abridged:  # only the keys that both have can be compared
        both = mine.keys() & other.keys()
        mine, other = ({"hash": each.hash, **{key: each.pairs[key] for key in both}} for each in (ours, theirs))
    keys = sorted(key for key in mine.keys() | other.keys() if mine.get(key) != other.get(key))
    first = [
        f"{key} is {mine.get(key, 'absent')[:40]} {places[0]} and {other.get(key, 'absent')[:40]} {places[1]}"
        for key in keys[:1]
    ]
    return "".join(first) + (f" (gale-ctl config diff shows {len(keys) - 1} more)" if len(keys) > 1 else "")
