"""Describe a load balancer's configuration for the model: its listeners, nodes, slots and addresses."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from ipaddress import ip_address, ip_network
from typing import NamedTuple

from tests.packet.oracle.access import Access
from tests.packet.oracle.floating import Floating
from tests.packet.oracle.pinned import SlotMoves


@dataclass(frozen=True, eq=False)
class Listener:
    """A Listener is one address, port and protocol of a service.

    `address` has 4 or 16 bytes, `protocol` is a protocol number, and `tunnel` is the outer IP version in l3.
    """

    service: str
    address: bytes
    port: int
    protocol: int
    mode: str
    target_port: int
    tunnel: int = 4
    affinity: bool = False
    """If this is true, all connections of a client reach one node."""
    limited: bool = False


class ServerOptions(NamedTuple):
    """ServerOptions are the TCP options that all servers behind a dispatcher have."""

    mss: int
    window: int
    sack: bool
    timestamps: bool
    scaling: bool


USUAL_OPTIONS = ServerOptions(1460, 65535, sack=True, timestamps=True, scaling=True)


@dataclass(frozen=True, eq=False)
class Dispatcher(Listener):
    """A Dispatcher is a destination at which gale answers handshakes itself. It has no service and no flows of its own.

    `names` has the listener for each server name or wildcard, and `rest` gets all other connections. With
    `syn_cookies = "always"`, there is only the latter.
    """

    names: Mapping[str, Listener] = field(default_factory=dict)
    rest: Listener | None = None
    servers: ServerOptions = USUAL_OPTIONS

    @cached_property
    def listeners(self) -> tuple[Listener, ...]:
        return tuple(dict.fromkeys(filter(None, (*self.names.values(), self.rest))))


@dataclass(frozen=True)
class Hop:
    """A Hop is the next hop towards a node.

    `macs` has the next hop's MAC address and then the load balancer's own, or is empty if they are unknown. `vlan` is 0
    for untagged frames. `by_tc` means that XDP cannot redirect to the interface, so TC sends the same frame.
    """

    macs: bytes
    vlan: int = 0
    mtu: int = 1500
    on_link: bool = True
    by_tc: bool = False

    @property
    def tags(self) -> bytes:
        return b"\x81\x00" + self.vlan.to_bytes(2, "big") if self.vlan else b""


@dataclass(frozen=True)
class Node:
    """A Node is a backend server. If it has no address of an IP version, that address and its hop are empty.

    `generation` distinguishes nodes that have had the same number.
    """

    address: bytes
    address6: bytes
    hop4: Hop
    hop6: Hop
    generation: int = 1
    accepts_prefix: bool = False


@dataclass
class World:
    """A World is everything that the control plane has told a load balancer.

    `slots` has the owners of each service's slots, with 0 for none. `source6` may be empty. `public_macs` and
    `private_macs` are the MAC addresses that count as this machine's on each side, and the greatest is the interface's
    own.
    """

    listeners: Sequence[Listener]
    source: bytes
    source6: bytes
    public_macs: frozenset[bytes]
    private_macs: frozenset[bytes]
    nodes: dict[int, Node] = field(default_factory=dict)
    slots: dict[str, Sequence[int]] = field(default_factory=dict)
    floating: Floating = field(default_factory=Floating)
    moves: SlotMoves = field(default_factory=SlotMoves)
    access: Access = field(default_factory=Access)
    cookie_key: bytes = bytes(16)
    now_ns: int = 0
    """If this is not 0, the programs' clocks stand still at this time of day, and only events advance them."""
    outages_are_long: bool = False
    """If this is true, each slot table without an owner has been so for long enough that its clients are refused."""
    tunnel_sources: Sequence[str] = ()
    """Tunnels to the nodes that accept it come from these prefixes."""
    _last: dict[int, Node] = field(default_factory=dict)

    def set_node(self, number: int, node: Node) -> None:
        """Add or replace a node. If its number last had other addresses, it gets the next generation."""
        before = self._last.get(number)
        if before:
            same = (before.address, before.address6) == (node.address, node.address6)
            node = replace(node, generation=before.generation + (not same))
        self.nodes[number] = self._last[number] = node

    def owners(self, to: Listener) -> Sequence[int]:
        """Return the slot table of a listener. In l4, IPv6 clients may have one of their own."""
        is_separate = to.mode == "l4" and len(to.address) == 16
        return self.slots.get(f"{to.service}/IPv6" if is_separate else "") or self.slots[to.service]

    def set_slots(self, service: str, owners: Sequence[int]) -> None:
        self.moves.seen(service, self.slots[service], owners)
        self.slots[service] = owners

    def identity(self, number: int) -> tuple[int, int] | None:
        """Return the number and generation of the node that has this number now, or None."""
        node = self.nodes.get(number)
        return (number, node.generation) if node else None

    def snat_address(self, service: bytes) -> bytes:
        """Return the address that nodes see as the client of a new l4 flow to this service address."""
        address = self.floating.of_service(service)
        sources = address.sources if address else (self.source, self.source6)
        return next((source for source in sources if len(source) == len(service)), b"")

    def tunnel_source(self, node: Node, version: int, flow: int) -> bytes:
        """Return the outer source for a flow's hash. A prefix's first and last address are never used."""
        for prefix in map(ip_network, self.tunnel_sources if node.accepts_prefix else ()):
            if prefix.version == version:
                return prefix[1 + (flow & 0xFFFFFFFF) // (1 << 16) * (prefix.num_addresses - 2) // (1 << 16)].packed
        return self.source if version == 4 else self.source6

    def by_destination(self) -> Mapping[tuple[bytes, int, int], Listener]:
        return {(entry.address, entry.port, entry.protocol): entry for entry in self.listeners}


def packed(address: str) -> bytes:
    """Return an address as bytes, or empty bytes for an empty string."""
    return ip_address(address).packed if address else b""
