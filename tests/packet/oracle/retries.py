"""Model which member gets a TCP connection that its slot's owner does not accept.

Ejections never expire here, because the fuzzer compiles the programs with very long timeouts.
"""

from collections.abc import Iterator, Sequence

from tests.packet.oracle.checksum import number, updated_checksum
from tests.packet.oracle.flows import Flow, Key
from tests.packet.oracle.parse import ACK, RST, TCP, WHOLE, Packet
from tests.packet.oracle.slots import client_hash, flow_hash
from tests.packet.oracle.world import World

RETRIES, DRAWS = 3, 1024


class Retries:
    """A Retries tracks the ejected members, and the members that each connection has tried."""

    def __init__(self, world: World) -> None:
        self._world = world
        # Each has the node's number, generation, port and address size.
        self._ejected = set[tuple[int, int, int, int]]()
        self._tried: dict[Key, list[int]] = {}
        self._suspects = set[int]()

    def member(self, key: Key) -> int:
        """Return the node that gets a new flow."""
        owner = next(self._draws(key))
        tried = self._tried.get(key, []) if owner in self._suspects else []
        return (key[2].protocol == TCP and self._first(key, tried)) or owner

    def follows(self, flow: Flow, frame: bytes, packet: Packet) -> bool:
        """Track a packet on the private side, and return whether it causes a retry."""
        node = self._world.nodes.get(flow.node)
        if not node or node.generation != flow.generation or flow.listener.protocol != TCP or packet.fragment != WHOLE:
            return False
        unanswered = not flow.answered and not flow.isn
        if packet.protocol == TCP:
            if packet.flags != RST | ACK or packet.sequence or not (unanswered or flow.closing):
                return False
            self._ejected.add((flow.node, node.generation, flow.listener.target_port, len(flow.client)))
        elif not unanswered or not is_unreachable(frame, packet):
            return False
        self._suspects |= {flow.node, next(self._draws(flow.key))}
        tried = [*self._tried.get(flow.key, []), flow.node]
        if len(tried) > RETRIES or not self._first(flow.key, tried):
            return False
        self._tried[flow.key] = tried
        return True

    def _first(self, key: Key, tried: Sequence[int]) -> int:
        """Return the first drawn node that can take the connection and has not been tried, or 0."""
        size, port = len(key[0]), key[2].target_port
        able = {
            candidate
            for candidate, node in self._world.nodes.items()
            if (node.hop4 if size == 4 else node.hop6).macs
            and (candidate, node.generation, port, size) not in self._ejected
        }.difference(tried)
        return next(self._draws(key)) and next((candidate for candidate in self._draws(key) if candidate in able), 0)

    def _draws(self, key: Key) -> Iterator[int]:
        """Yield the owner of the flow's slot, and then the owners of pseudo-random slots."""
        client, port, to = key
        owners = self._world.owners(to)
        value = client_hash(client) if to.affinity else flow_hash(client, port, to.address, to.port, to.protocol)
        yield owners[value % len(owners)]
        for _ in range(DRAWS):
            value = (value * 1664525 + 1013904223) % (1 << 32)
            yield owners[(value >> 16) % len(owners)]


def is_unreachable(frame: bytes, packet: Packet) -> bool:
    """Return whether an ICMP error says "destination unreachable", for another reason than the packet's size."""
    kind, code = frame[packet.transport : packet.transport + 2]
    return kind == 1 if packet.version == 6 else kind == 3 and code != 4


def as_unexpected_ack(frame: bytes, packet: Packet) -> bytes:
    """Turn a reset into the ACK that makes a client retry. Its acknowledgement number is wrong by 2**30."""
    out, at = bytearray(frame), packet.transport
    out[at + 8] ^= 0x40
    out[at + 13] ^= RST
    change = number(bytes(out[at : at + 16])) - number(frame[at : at + 16])
    out[at + 16 : at + 18] = updated_checksum(number(frame[at + 16 : at + 18]), change).to_bytes(2)
    return bytes(out)
