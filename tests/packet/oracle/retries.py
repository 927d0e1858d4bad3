"""Which member gets a TCP connection that its slot's owner does not take. In the fuzzer, no mark expires."""

from collections.abc import Iterator, Sequence

from tests.packet.oracle.checksum import number, updated_checksum
from tests.packet.oracle.flows import Flow, Key
from tests.packet.oracle.parse import ACK, RST, TCP, WHOLE, Packet
from tests.packet.oracle.slots import client_hash, flow_hash
from tests.packet.oracle.world import World

RETRIES, DRAWS = 3, 1024


class Retries:
    def __init__(self, world: World) -> None:
        self._world = world
        self._ejected = set[tuple[int, int, int, int]]()  # number, birth, port, bytes of the address
        self._tried: dict[Key, list[int]] = {}
        self._suspects = set[int]()

    def member(self, key: Key) -> int:
        owner = next(self._draws(key))
        tried = self._tried.get(key, []) if owner in self._suspects else []
        return (key[2].protocol == TCP and self._first(key, tried)) or owner

    def follows(self, flow: Flow, frame: bytes, packet: Packet) -> bool:
        """Whether a retry follows this packet of the private side."""
        node = self._world.nodes.get(flow.node)
        if not node or node.generation != flow.generation or flow.listener.protocol != TCP or packet.fragment != WHOLE:
            return False
        unanswered = not flow.answered and not flow.isn
        if packet.protocol == TCP:
            if packet.flags != RST | ACK or packet.sequence or not (unanswered or flow.closing):
                return False
            self._ejected.add((flow.node, node.generation, flow.listener.target_port, len(flow.client)))
        else:
            kind, code = frame[packet.transport : packet.transport + 2]
            if not unanswered or not (kind == 1 if packet.version == 6 else kind == 3 and code != 4):
                return False
        self._suspects |= {flow.node, next(self._draws(flow.key))}
        tried = [*self._tried.get(flow.key, []), flow.node]
        if len(tried) > RETRIES or not self._first(flow.key, tried):
            return False
        self._tried[flow.key] = tried
        return True

    def _first(self, key: Key, tried: Sequence[int]) -> int:
        size, port = len(key[0]), key[2].target_port
        able = {
            each
            for each, node in self._world.nodes.items()
            if (node.hop4 if size == 4 else node.hop6).macs and (each, node.generation, port, size) not in self._ejected
        }.difference(tried)
        return next(self._draws(key)) and next((each for each in self._draws(key) if each in able), 0)

    def _draws(self, key: Key) -> Iterator[int]:
        client, port, to = key
        owners = self._world.slots[to.service]
        value = client_hash(client) if to.affinity else flow_hash(client, port, to.address, to.port, to.protocol)
        yield owners[value % len(owners)]
        for _ in range(DRAWS):
            value = (value * 1664525 + 1013904223) % (1 << 32)
            yield owners[(value >> 16) % len(owners)]


def as_unexpected_ack(frame: bytes, packet: Packet) -> bytes:
    """A reset without its flag, that acknowledges a number 2**30 away."""
    out, at = bytearray(frame), packet.transport
    out[at + 8] ^= 0x40
    out[at + 13] ^= RST
    change = number(bytes(out[at : at + 16])) - number(frame[at : at + 16])
    out[at + 16 : at + 18] = updated_checksum(number(frame[at + 16 : at + 18]), change).to_bytes(2)
    return bytes(out)
