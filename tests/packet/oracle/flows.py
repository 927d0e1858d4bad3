"""The flows of mode l4 that the model knows: who they are, what of them has been seen, when they may be over."""

from dataclasses import dataclass, field
from typing import NamedTuple

from tests.packet.oracle.parse import ACK, FIN, LATER, RST, SYN, TCP, Packet
from tests.packet.oracle.world import Listener

NUMBERS, NEAR = 1 << 32, 1 << 16
ENDED_S = 0.5
"""A flow that has ended is kept for that long, for what is still on its way."""
CLOCK_S = 0.02
"""Two clocks tick here, the kernel's in jiffies."""


class Span(NamedTuple):
    """A test run happened in it; a process that was held up may have waited before and after. Seconds."""

    began_s: float
    ended_s: float


class Segment(NamedTuple):
    """The numbers of a TCP segment. `length` counts its data, its SYN and its FIN."""

    flags: int
    seq: int
    ack: int
    length: int

    @staticmethod
    def of(frame: bytes, packet: Packet) -> "Segment | None":
        if packet.protocol != TCP or packet.fragment == LATER:
            return None
        at, flags = packet.transport, packet.flags
        length = packet.end - at - 4 * (frame[at + 12] >> 4) + bool(flags & SYN) + bool(flags & FIN)
        return Segment(flags, packet.sequence, int.from_bytes(frame[at + 8 : at + 12]), length)


Key = tuple[bytes, int, Listener]
NodeTuple = tuple[bytes, int, int, bytes, int]
"""How a node sees a flow: the node's address, its port, the protocol, the source and its port."""


@dataclass(slots=True)
class Flow:
    """`return_routes`: MACs and tags of frames to the client, as its packets have had them."""

    client: bytes
    client_port: int
    listener: Listener
    node: int
    generation: int
    node_address: bytes
    source: bytes
    source_port: int
    return_routes: list[tuple[bytes, bytes]] = field(default_factory=list)
    client_fin: bool = False
    node_fin: bool = False
    ended_s: float | None = None
    answered: bool = False
    isn: int = 0  # what the client has to acknowledge
    established: bool = False
    reset: bool = False  # a reset has counted since the last handshake
    numbers: tuple[int, int] = (0, 0)  # the next byte of the client and of the node, by the node's latest segment

    @property
    def key(self) -> Key:
        return self.client, self.client_port, self.listener

    @property
    def node_tuple(self) -> NodeTuple:
        return self.node_address, self.listener.target_port, self.listener.protocol, self.source, self.source_port

    @property
    def closing(self) -> bool:
        """Return whether a FIN or a reset has counted since the last handshake."""
        return self.client_fin or self.node_fin or self.reset

    def track(self, segment: Segment | None, from_client: bool, ran: Span) -> None:
        """Follow a packet. Both FINs or a reset end a connection, and what follows renews the wait after that."""
        if segment is None:
            return
        if from_client:
            ends = self._from_client(segment)
        elif segment.flags & SYN:
            return self._handshake(segment)
        else:
            ends = self._from_node(segment)
        if ends or (self.client_fin and self.node_fin):
            self.ended_s, self.reset = ran.began_s, self.reset or ends

    def _from_client(self, segment: Segment) -> bool:
        flags, numbers = segment.flags, self.numbers if self.established and any(self.numbers) else None
        self.established |= bool(flags & ACK and self.answered and (segment.ack - self.isn) % NUMBERS < 16_384)
        ahead = (segment.seq - numbers[0]) % NUMBERS if numbers else 0
        if numbers and flags & RST:
            if ahead == 0 or (ahead == NUMBERS - 1 and self.client_fin):
                self.client_fin = self.node_fin = True
            return ahead < NEAR
        self.client_fin |= bool(flags & FIN) and (ahead + NEAR) % NUMBERS < 1 << 26
        return bool(flags & RST)

    def _handshake(self, segment: Segment) -> None:
        """A SYN/ACK that is sent again says nothing new."""
        self._record(segment)
        if not (self.answered and self.isn == (segment.seq + 1) % NUMBERS):
            self.answered, self.isn = True, (segment.seq + 1) % NUMBERS
            self.established = self.reset = self.client_fin = self.node_fin = False

    def _from_node(self, segment: Segment) -> bool:
        flags, (awaited, following) = segment.flags, self.numbers
        if flags & ACK and not flags & RST and self.established and not (self.client_fin and self.node_fin):
            self.ended_s, self.reset = None, False  # The node has ignored the reset.
        self.node_fin |= bool(flags & FIN)
        if flags & RST:
            fits = _near(segment.seq, following) or bool(flags & ACK and _near(segment.ack, awaited))
            return fits or not (self.established and any(self.numbers))
        self._record(segment)
        if not self.answered and self.isn and (segment.seq - self.isn + (1 << 22)) % NUMBERS < 1 << 23:
            self.answered = self.established = True  # This continues what the client of a derived flow has heard.
        return False

    def _record(self, segment: Segment) -> None:
        if segment.flags & (ACK | RST) == ACK:
            self.numbers = segment.ack, (segment.seq + segment.length) % NUMBERS


def _near(number: int, other: int) -> bool:
    return (number - other + NEAR) % NUMBERS < 2 * NEAR


class Flows:
    """By client and listener, and by what the node sees. No two flows share a view."""

    def __init__(self, crowded: bool) -> None:
        self.crowded = crowded
        self.by_key: dict[Key, Flow] = {}
        self.by_node_tuple: dict[NodeTuple, Flow] = {}
        self.opened = 0
        self.moved = 0
        """Flows that got another port than their client's, though no flow had that one."""

    def may_have_expired(self, flow: Flow, ran: Span) -> bool:
        """Where it is crowded, any flow may have made room for another."""
        return self.crowded or (flow.ended_s is not None and ran.ended_s - flow.ended_s >= ENDED_S - CLOCK_S)

    def open(self, flow: Flow, ran: Span) -> str:
        """What is unlawful about the port the flow got; empty: nothing, and the flow is open."""
        if flow.source_port != flow.client_port and flow.source_port < 1024:
            return f"source port {flow.source_port} is neither the client's nor 1024 or higher"
        holder = self.by_node_tuple.get(flow.node_tuple)
        if holder and holder.key != flow.key and not self.may_have_expired(holder, ran):
            return f"source port {flow.source_port} belongs to another flow of that node"
        self.opened += 1
        if flow.source_port != flow.client_port:
            wanted = self.by_node_tuple.get((*flow.node_tuple[:-1], flow.client_port))
            self.moved += wanted is None
        if holder and self.by_key.get(holder.key) is holder:
            del self.by_key[holder.key]
        self.by_key[flow.key] = self.by_node_tuple[flow.node_tuple] = flow
        return ""

    def forget(self, flow: Flow) -> None:
        del self.by_node_tuple[flow.node_tuple]
        if self.by_key.get(flow.key) is flow:
            del self.by_key[flow.key]

    def answered(self, node_tuple: NodeTuple, ran: Span) -> tuple[Flow | None, bool]:
        """The flow that a node's packet answers, and whether it may be gone by now.

        A client that has gone on at another node may still get what the first one had sent it.
        """
        flow = self.by_node_tuple.get(node_tuple)
        if flow is None:
            return None, True
        return flow, self.may_have_expired(flow, ran) or self.by_key.get(flow.key) is not flow
