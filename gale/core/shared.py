"""The configuration that all load balancers must share (health policy, services, floating addresses) and its hash.

The hash covers sorted (key, value) pairs, so comments, order and spelling ("5s" or "5000ms") do not matter.
"""

import hashlib
import json
from collections.abc import Iterator
from dataclasses import dataclass, replace

from gale.core.services.ports import span

SLOTS = 16_384  # of a service: a power of two, and at 2 bytes each small enough for a first-level cache


@dataclass(frozen=True, slots=True)
class HealthPolicy:
    """When a node may receive traffic."""

    checks_before_routing: int = 3
    checks_timeout_ms: int = 5_000
    black_list_after_fails: int = -1  # -1: nodes are never banned
    black_list_expiry_ms: int = 60_000


@dataclass(frozen=True, slots=True)
class Service:
    """A service that clients connect to."""

    name: str
    port: int
    target_port: int  # on the nodes; equal to `port` in l2 and l3
    addresses: tuple[str, ...] = ()  # IPv4 and IPv6; if empty, each load balancer's own public IPv4 addresses
    protocols: tuple[str, ...] = ("tcp",)  # "tcp", "udp"
    mode: str = "l4"  # "l2", "l3" or "l4"
    tunnel: str = "ipv4"  # or "ipv6": the outer header of l3, and so the address of the node that is used
    affinity: str = "none"  # "client": all connections of a client's address reach one node
    slow_start_ms: int = 0  # for so long, a node that begins to route gets less than its share (slow_start.py)
    ports: tuple[str, ...] = ()  # further ports and ranges (ports.py), at which nodes are asked as well

    @property
    def needs_address6(self) -> bool:
        """Whether its nodes need an IPv6 address: l4 keeps the IP version of the client's packets."""
        return self.mode == "l4" and any(":" in address for address in self.addresses)

    def all_ports(self) -> Iterator[tuple[int, int]]:
        """Each port that clients connect to, and the port on the nodes."""
        yield self.port, self.target_port
        for text in self.ports:
            for port in span(text):
                yield port, port


@dataclass(frozen=True, slots=True)
class FloatingAddress:
    """An address that one load balancer at a time answers for (floating.py)."""

    public: tuple[str, ...]  # addresses that clients use: IPv4, IPv6 or both, in this order
    source: tuple[str, ...] = ()  # private addresses that nodes of l4 see as the client, in the same order
    prefer: str = ""  # IP address of the load balancer that holds it when it can; empty: any
    routed: bool = False  # routers lead clients to every load balancer, and only the source floats

    @property
    def floats(self) -> tuple[str, ...]:
        """What operators call it by: the addresses that clients use, or with `routed` those that nodes answer to."""
        return self.source if self.routed and self.source else self.public

    @property
    def name(self) -> str:
        return self.floats[0]

    def same(self, other: "FloatingAddress") -> bool:
        """Whether both mean the same addresses on the wire."""
        return (self.public, self.source, self.routed) == (other.public, other.source, other.routed)


@dataclass(frozen=True, slots=True)
class SharedConfig:
    health: HealthPolicy = HealthPolicy()
    services: tuple[Service, ...] = ()
    floating: tuple[FloatingAddress, ...] = ()

    def canonical(self) -> Iterator[tuple[str, str]]:
        """Sorted (key, value) pairs, keys as an operator writes them."""
        health = self.health
        yield "node_health.black_list_after_fails", str(health.black_list_after_fails)
        yield "node_health.black_list_expiry", f"{health.black_list_expiry_ms}ms"
        yield "node_health.checks_before_routing", str(health.checks_before_routing)
        yield "node_health.checks_timeout", f"{health.checks_timeout_ms}ms"
        for service in sorted(self.services, key=lambda service: service.name):
            prefix = f"service.{service.name}"
            yield f"{prefix}.addresses", ",".join(sorted(service.addresses)) or "own"
            yield f"{prefix}.mode", service.mode
            yield f"{prefix}.port", str(service.port)
            yield f"{prefix}.protocols", ",".join(sorted(service.protocols))
            yield f"{prefix}.target_port", str(service.target_port)
            if service.mode == "l3":
                yield f"{prefix}.tunnel", service.tunnel
            # Keys that older versions do not know are left out while they are not used: the hash stays as it was.
            if service.affinity != "none":
                yield f"{prefix}.affinity", service.affinity
            if service.slow_start_ms:
                yield f"{prefix}.slow_start", f"{service.slow_start_ms}ms"
            if service.ports:
                yield f"{prefix}.ports", ",".join(service.ports)
        for floating in sorted(self.floating, key=lambda floating: floating.name):
            prefix = f"floating_address.{floating.name}"
            yield f"{prefix}.public", ",".join(floating.public)
            yield f"{prefix}.source", ",".join(floating.source) or "none"
            yield f"{prefix}.prefer", floating.prefer or "any"
            if floating.routed:
                yield f"{prefix}.announce", "route"

    @property
    def routed(self) -> tuple[str, ...]:
        """Public addresses that every load balancer announces to routers."""
        return tuple(address for each in self.floating if each.routed for address in each.public)

    def as_older(self) -> "SharedConfig":
        """The part that gale 0.2 understands."""
        services = tuple(replace(service, affinity="none", slow_start_ms=0, ports=()) for service in self.services)
        return replace(self, services=services, floating=())

    @property
    def bridged(self) -> tuple[str, ...]:
        """The names of the services of mode l2."""
        return tuple(service.name for service in self.services if service.mode == "l2")

    @property
    def floating_sources(self) -> tuple[str, ...]:
        """The private addresses that move between load balancers."""
        return tuple(address for each in self.floating for address in each.source)

    @property
    def hash(self) -> str:
        """16 hexadecimal digits."""
        text = json.dumps(list(self.canonical()), separators=(",", ":"))
        return hashlib.sha256(text.encode()).hexdigest()[:16]


def differences(ours: SharedConfig, theirs: SharedConfig, most: int = 3) -> str:
    """The first keys that differ, as "key: ours here, theirs there"; empty when nothing does."""
    mine, other = dict(ours.canonical()), dict(theirs.canonical())
    keys = sorted(key for key in mine.keys() | other.keys() if mine.get(key) != other.get(key))
    parts = [f"{key}: {mine.get(key, 'absent')} here, {other.get(key, 'absent')} there" for key in keys[:most]]
    return "; ".join(parts + ([f"and {len(keys) - most} more"] if len(keys) > most else []))
