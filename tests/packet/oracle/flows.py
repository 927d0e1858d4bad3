"""Model the connection tracking of mode l4: which flows exist, what state they are in, and when they may expire."""

from dataclasses import dataclass, field
from typing import NamedTuple

from tests.packet.oracle.parse import ACK, FIN, LATER, RST, SYN, TCP, Packet
from tests.packet.oracle.world import Listener

NUMBERS, NEAR = 1 << 32, 1 << 16
ENDED_S = 0.5
"""A flow that has ended is kept for this long, for packets that are still in flight."""
HALF_OPEN_S = 60
"""A TCP flow whose handshake has not been completed may be dropped after this time."""
PORT_HOLD_S = 30
"""Outside DNS, an answered UDP flow keeps its port for this long, even in a full table."""
CLOCK_S = 0.02
"""This is the tolerance between the test's clock and the kernel's, which counts in jiffies."""


class Span(NamedTuple):
    """A Span is the interval, in seconds, within which a program ran. It is longer if the process was delayed."""

    began_s: float
    ended_s: float


class Segment(NamedTuple):
    """A Segment has the flags and numbers of a TCP segment. `length` counts its data, its SYN and its FIN."""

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
"""This identifies a flow as its node sees it: the node's address and port, the protocol, and the SNAT address and port.
"""


@dataclass(slots=True)
class Flow:
    """A Flow is one tracked connection.

    `return_routes` lists the MAC addresses and VLAN tags that replies may use, one pair for each way that the client's
    frames have come.
    """

    client: bytes
    client_port: int
    listener: Listener
    node: int
    generation: int
    node_address: bytes
    source: bytes
    source_port: int
    return_routes: list[tuple[bytes, bytes]] = field(default_factory=list)
    floats: bool = False  # Its service is at a floating address.
    is_routed: bool = False  # The programs are built for routed addresses.
    client_fin: bool = False
    node_fin: bool = False
    opened_s: float = 0
    ended_s: float | None = None
    answered: bool = False
    isn: int = 0  # The client has to acknowledge this number.
    holds_port: bool = False  # PORT_HOLD_S applies.
    established: bool = False
    reset: bool = False  # A reset has been accepted since the last handshake.
    numbers: tuple[int, int] = (0, 0)  # These are the client's and the node's next byte, by the node's latest segment.
    sent: set[int] = field(default_factory=set)  # The client's bytes have been seen at these numbers.
    is_suspect: bool = False  # The program may have replaced `numbers` with the client's, or may not rely on them.

    @property
    def key(self) -> Key:
        return self.client, self.client_port, self.listener

    @property
    def node_tuple(self) -> NodeTuple:
        return self.node_address, self.listener.target_port, self.listener.protocol, self.source, self.source_port

    @property
    def closing(self) -> bool:
        """Return whether a FIN or a reset has been accepted since the last handshake."""
        return self.client_fin or self.node_fin or self.reset

    @property
    def has_ended_for_good(self) -> bool:
        return (self.client_fin and self.node_fin) or (self.reset and not self.established)

    @property
    def _has_usable_numbers(self) -> bool:
        return self.established and any(self.numbers) and not self.is_suspect

    def track(self, segment: Segment | None, from_client: bool, ran: Span) -> None:
        """Update the state with a packet. Both FINs or a reset end the connection, and later packets restart its
        timeout.
        """
        if segment is None:
            self.holds_port |= not from_client and self.listener.protocol != TCP and self.listener.port != 53
            return
        self.sent.add(segment.seq if from_client else segment.ack)
        if from_client:
            ends = self._from_client(segment)
        elif segment.flags & SYN:
            return self._handshake(segment)
        else:
            ends = self._from_node(segment)
        if ends or (self.client_fin and self.node_fin):
            self.ended_s, self.reset = ran.began_s, self.reset or ends

    def _from_client(self, segment: Segment) -> bool:
        """Track a client's segment, and return whether it is a reset that ends the flow."""
        flags, numbers = segment.flags, self.numbers if self._has_usable_numbers else None
        self.is_suspect |= self.floats and self.answered and bool(flags & SYN)
        self.established |= bool(flags & ACK and self.answered and (segment.ack - self.isn) % NUMBERS < 16_384)
        ahead = (segment.seq - numbers[0]) % NUMBERS if numbers else 0
        if numbers and flags & RST:
            if ahead == 0 or (ahead == NUMBERS - 1 and self.client_fin):
                self.client_fin = self.node_fin = True
            return ahead < NEAR
        self.client_fin |= bool(flags & FIN) and (ahead + NEAR) % NUMBERS < 1 << 26
        return bool(flags & RST)

    def _handshake(self, segment: Segment) -> None:
        """Track a SYN/ACK. A new one restarts the connection, and a retransmitted one changes nothing."""
        self._record(segment)
        if not (self.answered and self.isn == (segment.seq + 1) % NUMBERS):
            self.answered, self.isn = True, (segment.seq + 1) % NUMBERS
            self.established = self.reset = self.client_fin = self.node_fin = False

    def _from_node(self, segment: Segment) -> bool:
        """Track a node's segment other than a SYN/ACK, and return whether it is a reset that ends the flow."""
        flags, (awaited, following) = segment.flags, self.numbers
        was_ended = self.reset or (self.client_fin and self.node_fin)
        may_be_final = self.is_suspect or (self.client_fin and self.node_fin)
        if flags & ACK and not flags & RST and self.established and not may_be_final:
            self.ended_s, self.reset = None, False  # The node has ignored the reset.
        self.node_fin |= bool(flags & FIN)
        if flags & RST:
            fits = _near(segment.seq, following) or bool(flags & ACK and _near(segment.ack, awaited))
            return fits or not self._has_usable_numbers
        if self.answered or self.established:  # An ACK in answer to a SYN has the numbers of an older connection.
            self._record(segment)
        if self.floats and self.answered and not was_ended and self.numbers != (awaited, following):
            self.established = True  # The client may have completed the handshake through another load balancer.
        return False

    def is_of_other_connection(self, segment: Segment | None, is_withheld: bool) -> bool:
        """Return whether a node's segment must not reach the client, because it may be for another one.

        Data that is unrelated to all of the client's numbers must not, and a segment that continues a flow beyond doubt
        must. In between, the result depends on exact times, so the model accepts the program's, `is_withheld`.
        """
        if not self.floats or segment is None:
            return False
        if self.answered and not self.is_suspect and segment.ack == self.numbers[0] != 0 and segment.length > 0:
            return False
        has_data = segment.length > bool(segment.flags & FIN) and not segment.flags & SYN
        is_related = segment.seq == self.numbers[1] or any(_near(segment.ack, own, 1 << 27) for own in self.sent)
        return is_withheld or (has_data and not is_related and 0 not in self.sent)

    def _record(self, segment: Segment) -> None:
        if segment.flags & (ACK | RST) == ACK:
            end = (segment.seq + segment.length) % NUMBERS
            is_repeated = self.is_routed and not segment.flags & SYN and (self.numbers[1] - end) % NUMBERS < 1 << 26
            self.numbers = segment.ack, self.numbers[1] if is_repeated else end


def _near(number: int, other: int, distance: int = NEAR) -> bool:
    return (number - other + distance) % NUMBERS < 2 * distance


class Flows:
    """A Flows is the table of flows, by client and listener and by node tuple. No two flows share a node tuple."""

    def __init__(self, crowded: bool) -> None:
        self.crowded = crowded
        self.by_key: dict[Key, Flow] = {}
        self.by_node_tuple: dict[NodeTuple, Flow] = {}
        self.avoided: dict[bytes, range] = {}  # the ports of the machine's own connections, at each of its addresses
        self.opened = 0
        self.moved = 0
        """This counts the TCP flows that did not get their client's port, although no flow had it."""

    def may_have_expired(self, flow: Flow, ran: Span) -> bool:
        """Return whether the program may have dropped a flow. In a crowded table, any flow may have been evicted."""
        if not flow.established and ran.ended_s - flow.opened_s >= HALF_OPEN_S - CLOCK_S:
            return True
        return self.crowded or (flow.ended_s is not None and ran.ended_s - flow.ended_s >= ENDED_S - CLOCK_S)

    def open(self, flow: Flow, ran: Span) -> str:
        """Add a flow and return "", or return why the program should not have given it its port."""
        may_keep_port = flow.listener.protocol == TCP
        if flow.source_port < 1024 and not (may_keep_port and flow.source_port == flow.client_port):
            return f"source port {flow.source_port} is neither a TCP client's nor 1024 or higher"
        avoided = self.avoided.get(flow.source, ())
        if flow.source_port in avoided and not self.crowded:
            return f"source port {flow.source_port} is for the machine's own connections"
        holder = self.by_node_tuple.get(flow.node_tuple)
        if holder and holder.key != flow.key and not self.may_have_expired(holder, ran):
            return f"source port {flow.source_port} belongs to another flow of that node"
        if holder and holder.key != flow.key and holder.holds_port and ran.ended_s - holder.opened_s < PORT_HOLD_S:
            return f"that node may still send to source port {flow.source_port}"
        self.opened += 1
        flow.opened_s = ran.began_s
        if may_keep_port and flow.source_port != flow.client_port and flow.client_port not in avoided:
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
        """Return the flow that a node's packet belongs to, and whether the program may have dropped it by now.

        A client that has moved on to another node may still receive what the first node has sent.
        """
        flow = self.by_node_tuple.get(node_tuple)
        if flow is None:
            return None, True
        return flow, self.may_have_expired(flow, ran) or self.by_key.get(flow.key) is not flow
