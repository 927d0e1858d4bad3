"""Services and floating addresses: their keys, and the rules that each must keep by itself (keys.py)."""

from collections.abc import Iterator
from dataclasses import dataclass, replace

from gale.core.services.keys import (
    duration,
    from_table,
    identifier,
    ipv4_address,
    key,
    list_of,
    one_of,
    port_number,
    require,
    service_address,
    string,
)
from gale.core.services.ports import PORT_MAX, port_range, ranges, span


@dataclass(frozen=True, slots=True)
class Service:
    """A service that clients connect to."""

    name: str = key(identifier)
    port: int = key(port_number, 0)
    target_port: int = key(port_number, 0)  # on the nodes; equal to `port` in l2 and l3
    addresses: tuple[str, ...] = key(list_of(service_address), ())  # if empty, each load balancer's own public IPv4
    protocols: tuple[str, ...] = key(list_of(string), ("tcp",))
    mode: str = key(one_of("l2", "l3", "l4"), "l4")
    tunnel: str = key(one_of("ipv4", "ipv6"), "ipv4")  # the outer header of l3
    affinity: str = key(one_of("none", "client"), "none", since=(0, 3))
    slow_start_ms: int = key(duration, 0, since=(0, 3))
    ports: tuple[str, ...] = key(list_of(port_range), (), since=(0, 3))  # nodes are asked at the same ones

    def completed(self) -> "Service":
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
        port, ports = self._ports()
        return replace(
            self,
            port=port,
            ports=ports,
            target_port=self.target_port or port,
            addresses=tuple(sorted(self.addresses)),
            protocols=tuple(sorted(protocols)),
        )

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

    def completed(self) -> "FloatingAddress":
        rule = "one IPv4 and one IPv6 address are the most: write another [[floating_address]] for each further one"
        for name, addresses in (("public", self.public), ("source", self.source)):
            require(len(set(map(ip_version, addresses))) == len(addresses), name, addresses, rule)
        public, source = (tuple(sorted(addresses, key=ip_version)) for addresses in (self.public, self.source))
        return replace(self, public=public, source=source)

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


def ip_version(address: str) -> int:
    return 6 if ":" in address else 4
