"""Services and floating addresses: their keys, and the rules that each must keep by itself (keys.py)."""

import json
import re
from bisect import bisect
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from hashlib import sha256
from typing import NamedTuple

from gale.core.access.networks import AccessList, allowed_networks, networks, summary
from gale.core.services.address_ranges import RANGES_MAX, address_range, bounds, extent
from gale.core.services.check import TCP, Check
from gale.core.services.keys import (
    boolean,
    duration,
    from_table,
    identifier,
    ipv4_address,
    key,
    list_of,
    node_address,
    number,
    one_of,
    port_number,
    require,
    service_address,
    string,
    table,
    texts,
    to_table,
)
from gale.core.services.ports import PORT_MAX, port_range, ranges, span

NODES_MAX = 1_000  # of a service
OWN = "own"  # in the place of addresses: those of each load balancer
KEEP, RESET = "keep", "reset"  # values of `on_failure`
read_check = table(Check)


def _addresses(value: object) -> tuple[str, ...]:
    return (OWN,) if value == [OWN] else list_of(service_address)(value)


def is_address(node: str) -> bool:
    return re.fullmatch(r"[0-9]+(\.[0-9]+){3}", node) is not None


@lru_cache(maxsize=1_024)
def _node_name(text: str) -> str:
    return node_address(text) if is_address(text) else identifier(text)


@dataclass(frozen=True, slots=True)
class Member:
    """A node's part in a service."""

    node: str = key(lambda value: _node_name(string(value)))  # its name, or its IPv4 address
    port: int = key(port_number, 0)  # 0: the service's target port
    weight: int = key(number(1, 1_000), 0)  # 0: the node's
    backup: bool = key(boolean, False)
    check: Check | None = key(read_check, None)  # instead of the service's
    drain: bool = key(boolean, False)  # it gets no new flows

    @property
    def name(self) -> str:
        return f"{self.node}:{self.port}" if self.port else self.node

    def __str__(self) -> str:
        return self.text()

    def text(self, unredacted: bool = False) -> str:
        weight = self.weight and f"weight {self.weight}"
        check = self.check and f"check {check_text(self.check, unredacted)}"
        words = self.name or "[]", weight, self.backup and "backup", self.drain and "drain", check
        return " ".join(str(word) for word in words if word)


NO_MEMBERS = (Member(""),)  # `nodes = []`. An empty tuple stands for a service without the key


def read_member(written: object) -> Member:
    """A table, or "NODE" or "NODE:PORT"."""
    if not isinstance(written, str):
        return from_table(Member, written)
    node, colon, port = written.partition(":")
    if colon and not (re.fullmatch(r"[0-9]{1,5}", port) and 1 <= int(port) <= PORT_MAX):
        raise ValueError('write a node\'s name or IPv4 address, and a port if it has its own, e.g. "10.0.0.5:8080"')
    return Member(_node_name(node), int(port or 0))


def _read_members(written: object) -> tuple[Member, ...]:
    return list_of(read_member, NODES_MAX)(written) or NO_MEMBERS


def _read_more_members(written: object) -> tuple[Member, ...]:
    return list_of(read_member, NODES_MAX)(written)


def _read_node_names(written: object) -> tuple[str, ...]:
    return tuple(sorted(set(list_of(lambda value: _node_name(string(value)), NODES_MAX)(written))))


def _write_members(members: tuple[Member, ...]) -> list[object]:
    return [each.name if each == Member(each.node, each.port) else to_table(each) for each in members if each.node]


class MemberCheck(NamedTuple):
    check: Check
    key: str  # equal checks have the same


@lru_cache(maxsize=1 << 14)
def _check_on_port(check: Check, port: int) -> MemberCheck:
    check = check.on(port)
    return MemberCheck(check, _digest(check))


def _digest(check: Check) -> str:
    return sha256(json.dumps(to_table(check), sort_keys=True).encode()).hexdigest()[:12]


@lru_cache(maxsize=1_024)
def check_text(check: Check, unredacted: bool = False) -> str:
    """Return a check for hashes and differences. The digest stands for its secrets. See Check.text for `unredacted`."""
    return f"{check.text(unredacted)} #{_digest(check)}"


@dataclass(frozen=True)
class Service:
    """A service that clients connect to."""

    name: str = key(identifier)
    port: int = key(port_number, 0)
    target_port: int = key(port_number, 0)  # on the nodes; equal to `port` in l2 and l3
    addresses: tuple[str, ...] = key(_addresses, ())  # if empty, each load balancer's own public IPv4
    protocols: tuple[str, ...] = key(list_of(string), ("tcp",))
    mode: str = key(one_of("l2", "l3", "l4"), "l4")
    tunnel: str = key(one_of("ipv4", "ipv6"), "ipv4")  # the outer header of l3
    affinity: str = key(one_of("none", "client"), "none", since=(0, 3))
    slow_start_ms: int = key(duration, 0, since=(0, 3))
    ports: tuple[str, ...] = key(list_of(port_range), (), since=(0, 3))  # nodes are asked at the same ones
    # If empty, all nodes that take the service.
    nodes: tuple[Member, ...] = key(_read_members, (), since=(0, 4), write=_write_members)
    check: Check | None = key(read_check, None, since=(0, 4))  # of each member
    balance: str = key(one_of("hash", "least_connections"), "hash", since=(0, 4))
    proxy_protocol: bool = key(boolean, False, since=(0, 4))
    allow: tuple[str, ...] = key(allowed_networks, (), since=(0, 4))
    deny: tuple[str, ...] = key(networks, (), since=(0, 4))
    # What a failed check does to open connections. If empty, they are reset unless the port only refuses new ones.
    on_failure: str = key(one_of(KEEP, RESET), "", since=(0, 5))
    # These three make exceptions for single nodes, so that a service without `nodes` still takes every new node.
    more_nodes: tuple[Member, ...] = key(_read_more_members, (), since=(0, 5), write=_write_members)
    except_nodes: tuple[str, ...] = key(_read_node_names, (), since=(0, 5))
    drained_nodes: tuple[str, ...] = key(_read_node_names, (), since=(0, 5))

    def validated(self) -> "Service":
        protocols, slow_ms = self.protocols, self.slow_start_ms
        require(self.port or self.ports, "port", None, "missing")
        known = protocols and set(protocols) <= {"tcp", "udp"}
        require(known, "protocols", protocols, 'must be ["tcp"], ["udp"] or both')
        for name, values in (("protocols", protocols), ("addresses", self.addresses)):
            require(len(set(values)) == len(values), name, values, "lists one twice")
        kept = f"{self.mode} leaves ports as they are: nodes listen on the same ones, or take mode l4"
        require(not self.target_port or self.mode == "l4", "target_port", self.target_port, kept)
        at_once = 'write "1s" to "1h", or "0s": nodes get their whole share at once'
        require(not slow_ms or 1_000 <= slow_ms <= 3_600_000, "slow_start", f"{slow_ms}ms", at_once)
        self._require_l4()
        port, ports = self._ports()
        self._require_members(self.target_port or port, bool(ports))
        return replace(
            self,
            port=port,
            ports=ports,
            target_port=self.target_port or port,
            addresses=tuple(sorted(self.addresses)),
            protocols=tuple(sorted(protocols)),
        )

    def _require_l4(self) -> None:
        if self.balance != "hash":
            require(self.mode == "l4", "balance", self.balance, f"{self.mode} counts no connections: take mode l4")
            rule = 'affinity = "client" picks the node by itself: leave one of them out'
            require(self.affinity == "none", "balance", self.balance, rule)
        if self.proxy_protocol:
            rule = f"in {self.mode} nodes see the client's address already: leave it out, or take mode l4"
            require(self.mode == "l4", "proxy_protocol", True, rule)
            require("udp" not in self.protocols, "proxy_protocol", True, "is for TCP: give UDP a service of its own")

    def _ports(self) -> tuple[int, tuple[str, ...]]:
        """The port that may have a target port, and the others. Without `port` it is the lowest one."""
        count = sum(len(span(text)) for text in self.ports)
        listed = {port for text in self.ports for port in span(text)} if count <= PORT_MAX else set()
        require(len(listed) == count, "ports", self.ports, "lists a port twice")
        alone = "is that of `port`, and there is none; nodes serve on `ports`"
        require(self.port or not self.target_port, "target_port", self.target_port, alone)
        port = self.port or min(listed)
        twice = f"lists {port} too, which nodes serve on {self.target_port}: leave it out here"
        require(port not in listed or self.target_port in (0, port), "ports", self.ports, twice)
        return port, ranges(listed - {port})

    def _require_members(self, target_port: int, has_ports: bool) -> None:
        seen = set[tuple[str, int]]()
        for member in self.members:
            place = member.node, member.port or target_port
            require(place not in seen, "nodes", member.name, "is there twice")
            seen.add(place)
            rule = "a port of its own needs mode l4, and a service without further `ports`"
            require(place[1] == target_port or (self.mode == "l4" and not has_ports), "nodes", member.name, rule)

    def with_default_addresses(self, floating: tuple[str, ...]) -> "Service":
        """Served at these floating addresses, unless it names others."""
        addresses = () if self.addresses == (OWN,) else self.addresses or floating
        return self if addresses == self.addresses else replace(self, addresses=addresses)

    @property
    def addressing(self) -> tuple[object, ...]:
        """The keys that say how packets reach a member, and that its server must suit."""
        return self.mode, self.tunnel, self.target_port, self.proxy_protocol

    def own_port(self, member: Member) -> int:
        """0 if the member serves on the target port."""
        return 0 if member.port == self.target_port else member.port

    def check_of(self, member: Member, default_check: Check | None) -> MemberCheck | None:
        """`default_check`: ListedNode.member_check. A member with a port of its own must at least accept
        connections."""
        check = member.check or self.check
        if not check and ("tcp" in self.protocols or (default_check and not default_check.needs_port)):
            check = default_check or (TCP if self.own_port(member) else None)
        return _check_on_port(check, member.port or self.target_port) if check else None

    def is_presumed_healthy(self, member: Member) -> bool:
        """Whether the member counts as well until its check fails."""
        return not (member.check or self.check or self.own_port(member))

    @property
    def members(self) -> tuple[Member, ...]:
        """Those that `nodes` and `more_nodes` name. If both name the same member, `nodes` counts."""
        listed = () if self.nodes == NO_MEMBERS else self.nodes
        if not self.more_nodes:
            return listed
        names = {member.name for member in listed}
        return (*listed, *(member for member in self.more_nodes if member.name not in names))

    @cached_property
    def _left_out(self) -> frozenset[str]:
        return frozenset((*self.except_nodes, *(each.node for each in self.more_nodes if not self.own_port(each))))

    def takes_implicitly(self, name: str, address: str) -> bool:
        """Whether a node that serves the service is a member without an entry of its own."""
        return not self.nodes and name not in self._left_out and address not in self._left_out

    def drains(self, name: str, address: str) -> bool:
        """Whether `drained_nodes` has this node."""
        return name in self.drained_nodes or address in self.drained_nodes

    @cached_property
    def by_node(self) -> Mapping[str, tuple[Member, ...]]:
        found: dict[str, tuple[Member, ...]] = {}
        for member in self.members:
            found[member.node] = (*found.get(member.node, ()), member)
        return found

    @cached_property
    def pairs(self) -> Mapping[str, str]:
        """Key -> text, without secrets."""
        has_checks = self.check or any(member.check for member in (*self.nodes, *self.more_nodes))
        return self._pairs(unredacted=False) if has_checks else self.unredacted_pairs

    @cached_property
    def unredacted_pairs(self) -> Mapping[str, str]:
        """Key -> text, with secrets. Released hashes depend on order and spelling."""
        return self._pairs(unredacted=True)

    def _pairs(self, unredacted: bool) -> Mapping[str, str]:
        found = dict.fromkeys(("addresses", "mode", "port", "protocols"), "") | texts(
            replace(self, nodes=(), more_nodes=(), allow=(), deny=())
        )
        found.update(allow=summary(self.allow), deny=summary(self.deny))
        found.update(name="", addresses=found["addresses"] or "own", tunnel=self.tunnel * (self.mode == "l3"))
        nodes, more = (",".join(sorted(m.text(unredacted) for m in each)) for each in (self.nodes, self.more_nodes))
        found.update(nodes=nodes, check=check_text(self.check, unredacted) if self.check else "", more_nodes=more)
        return {name: text for name, text in found.items() if text}

    @cached_property
    def access(self) -> AccessList | None:
        return AccessList.of(self.allow, self.deny) if self.network_count else None

    @property
    def network_count(self) -> int:
        return len(self.allow) + len(self.deny)

    @cached_property
    def needs_address6(self) -> bool:
        """Whether its nodes need an IPv6 address: l4 keeps the IP version of the client's packets."""
        return self.mode == "l4" and any(":" in address for address in self.addresses)

    @cached_property
    def ports_in_ranges(self) -> frozenset[int]:
        ports = {port for port, _ in self.all_ports()}
        return frozenset(port for port in ports if port - 1 in ports or port + 1 in ports)

    def all_ports(self) -> Iterator[tuple[int, int]]:
        """Each port that clients connect to, and the port on the nodes."""
        yield self.port, self.target_port
        for text in self.ports:
            for port in span(text):
                yield port, port


def read_service(written: dict[str, object]) -> Service:
    service = from_table(Service, written)
    rule = f"{service.mode} has no tunnel: leave it out, or take mode l3"
    require("tunnel" not in written or service.mode == "l3", "tunnel", service.tunnel, rule)
    return service


@dataclass(frozen=True, slots=True)
class FloatingAddress:
    """An address that one load balancer at a time answers for (core/floating/)."""

    public: tuple[str, ...] = key(list_of(service_address), ())  # that clients use: IPv4, IPv6 or both, in this order
    source: tuple[str, ...] = key(list_of(service_address), ())  # that nodes of l4 see as the client, likewise
    prefer: str = key(ipv4_address, "")  # the load balancer that holds it when it can; empty: any
    routed: bool = False  # routers lead clients to every load balancer, and only the source floats
    # An address inside them floats too, while a service has it.
    ranges: tuple[str, ...] = key(list_of(address_range, RANGES_MAX), (), since=(0, 4))

    def validated(self) -> "FloatingAddress":
        rule = "one IPv4 and one IPv6 address are the most: write another [[floating_address]] for each further one"
        for name, addresses in (("public", self.public), ("source", self.source)):
            require(len(set(map(ip_version, addresses))) == len(addresses), name, addresses, rule)
        public, source = (tuple(sorted(addresses, key=ip_version)) for addresses in (self.public, self.source))
        return replace(self, public=public, source=source, ranges=tuple(sorted(self.ranges, key=extent)))

    @property
    def identifying_addresses(self) -> tuple[str, ...]:
        """What operators call it by: the addresses that clients use, or with `routed` those that nodes answer to."""
        if self.ranges and not self.public:
            return (str(bounds(self.ranges[0])[0]),)
        return self.source if self.routed and self.source else self.public

    @property
    def name(self) -> str:
        return self.identifying_addresses[0] if self.identifying_addresses else ""

    def same(self, other: "FloatingAddress") -> bool:
        """Whether both mean the same addresses on the wire."""
        ours = self.public, self.source, self.routed, self.ranges
        return ours == (other.public, other.source, other.routed, other.ranges)


def in_ranges(floating: Sequence[FloatingAddress], addresses: Iterable[str]) -> dict[str, int]:
    """Those of the addresses that lie in a range, in ascending order -> the place of their floating address."""
    spans = sorted((*extent(text), place) for place, each in enumerate(floating) for text in each.ranges)
    firsts, found = [first for first, _, _ in spans], {}
    for value, address in sorted((extent(each)[0], each) for each in set(addresses) - {OWN}) if spans else ():
        first, last, place = spans[bisect(firsts, value) - 1]
        if first <= value <= last:
            found[address] = place
    return found


def ip_version(address: str) -> int:
    return 6 if ":" in address else 4
