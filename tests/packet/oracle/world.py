"""What a load balancer has been told, in the words of the tests: the ground on which the model decides."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from ipaddress import ip_address

from tests.packet.oracle.access import Access
from tests.packet.oracle.floating import Floating
from tests.packet.oracle.pinned import SlotMoves


@dataclass(frozen=True, eq=False)
class Listener:
    """`address` as it stands in packets, 4 or 16 bytes; `protocol` by its number; `tunnel` 4 or 6."""

    service: str
    address: bytes
    port: int
    protocol: int
    mode: str
    target_port: int
    tunnel: int = 4
    affinity: bool = False
    """All connections of a client reach one node."""


@dataclass(frozen=True)
class Hop:
    """`macs`: the next hop's, then the load balancer's own; empty: not known. `vlan`: 0: none. `by_tc`: XDP cannot hand
    frames to its interface, so TC does; what leaves is the same."""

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
    """Without an address of a version, that address and hop are empty. `generation` tells nodes of one number apart."""

    address: bytes
    address6: bytes
    hop4: Hop
    hop6: Hop
    generation: int = 1


@dataclass
class World:
    """`slots`: the owners of each service's slots, 0 where there is none. `source6` may be empty.
    MAC addresses are those that frames for this machine name, on either side. The greatest is the interface's own."""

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
    _last: dict[int, Node] = field(default_factory=dict)

    def set_node(self, number: int, node: Node) -> None:
        """A number that goes to other addresses stands for another node, even if it had been gone."""
        before = self._last.get(number)
        if before:
            same = (before.address, before.address6) == (node.address, node.address6)
            node = replace(node, generation=before.generation + (not same))
        self.nodes[number] = self._last[number] = node

    def set_slots(self, service: str, owners: Sequence[int]) -> None:
        self.moves.seen(service, self.slots[service], owners)
        self.slots[service] = owners

    def identity(self, number: int) -> tuple[int, int] | None:
        """The node that has the number now, so that another one that gets it is not taken for it."""
        node = self.nodes.get(number)
        return (number, node.generation) if node else None

    def snat_address(self, service: bytes) -> bytes:
        """What nodes of l4 see as the client of a new flow."""
        address = self.floating.of_service(service)
        sources = address.sources if address else (self.source, self.source6)
        return next((source for source in sources if len(source) == len(service)), b"")

    def by_destination(self) -> Mapping[tuple[bytes, int, int], Listener]:
        return {(entry.address, entry.port, entry.protocol): entry for entry in self.listeners}


def packed(address: str) -> bytes:
    """Nothing for nothing."""
    return ip_address(address).packed if address else b""
