"""Model one connection whose handshake gale has answered, and the segments that gale sends for it."""

from collections.abc import Iterator
from dataclasses import dataclass, field

from tests.packet.oracle.client_hello import LIMIT
from tests.packet.oracle.cookies import Offer
from tests.packet.oracle.flows import NUMBERS
from tests.packet.oracle.parse import ACK, FIN, SYN, Packet
from tests.packet.oracle.segments import PUSH, Tcp, renumbered, rescaled, sack, syn_options, timestamps
from tests.packet.oracle.stream import Stream
from tests.packet.oracle.world import Listener

OWN_SCALE = 9
TURNS = 3


def signed(difference: int) -> int:
    """Return the difference of two sequence numbers as a number that may be negative."""
    return (difference + NUMBERS // 2) % NUMBERS - NUMBERS // 2


@dataclass
class Opening:
    """An Opening is a connection whose client has proved its cookie, and whose first bytes gale keeps.

    `first` is the sequence number of the client's first byte. `expected` is that of the first byte that the client
    expects, and it is also gale's timestamp.
    """

    first: int
    expected: int
    offer: Offer
    own_window: int = LIMIT
    stream: Stream = field(default_factory=Stream)
    acknowledged: int = 0
    window: int = 0
    stamp: int | None = None
    listener: Listener | None = None
    first_syn_ms: int | None = None
    last_syn_ms: int = 0
    is_answered: bool = False
    node_mss: int = 0
    node_awaits: int = 0
    later_segments: int = 0
    """A node with SYN cookies may answer this many more segments with a reset, because it has missed the first."""
    turns: int = 0
    """gale may reply to this many of the node's segments before it hears from the client again."""

    def is_in_first_flight(self, seq: int) -> bool:
        return -1 <= signed(seq - self.first) < 2 * LIMIT

    def take(self, segment: Tcp) -> None:
        self.stream.add(signed(segment.seq - self.first), segment.data, bool(segment.flags & FIN))
        self.window, self.turns = segment.window, TURNS
        if (stamp := segment.stamp) is not None and (self.stamp is None or signed(stamp - self.stamp) > 0):
            self.stamp = stamp

    def count_later(self, segments: int) -> None:
        self.later_segments = min(self.later_segments + segments, 255)

    def take_turn(self) -> bool:
        self.turns -= 1
        return self.turns >= 0

    def acknowledgement(self, islands: list[tuple[int, int]]) -> Tcp:
        """Return an ACK for the client, which reports the first of these ranges if the client permits SACK."""
        options = timestamps(self.expected, self.stamp)
        if islands and self.offer.permits_sack:
            options += sack(*(self.first + edge for edge in islands[0]))
        window = self.own_window >> (0 if self.offer.scale is None else OWN_SCALE)
        return Tcp(ACK, self.expected, self.first + self.acknowledged, window, options)

    def keepalive(self) -> Tcp:
        return self.acknowledgement([])._replace(seq=self.expected - 1, data=b"\0")

    def syn(self) -> Tcp:
        """Return the SYN for a node. It has the client's own sequence number and options, and an unscaled window."""
        options = syn_options(*self.offer) + timestamps(self.stamp, 0)
        return Tcp(SYN, self.first - 1, 0, rescaled(self.window, self.offer.scale or 0, 0), options)

    def replay(self, splice: "Splice", start: int) -> Iterator[Tcp]:
        """Yield the segments that give the node the kept bytes from this offset on, and those behind gaps."""
        most = min(max(self.node_mss - (0 if self.stamp is None else 12), 256), 1200)
        window = rescaled(self.window, *splice.client_scales)
        options = timestamps(self.stamp, self.expected + splice.stamp_shift)
        for begin, end in ((start, self.stream.length), *self.stream.islands()):
            for at in range(begin, end, most) or [begin]:
                data, flags = bytes(self.stream.data[at : min(at + most, end)]), ACK
                if at + most >= end:
                    flags |= PUSH * bool(data) | FIN * (self.stream.closed and end == self.stream.length)
                yield Tcp(flags, self.first + at, self.expected + splice.shift, window, options, data)


@dataclass
class Splice:
    """A Splice joins the client's handshake with gale to gale's handshake with a node.

    The shifts are the node's numbers minus those that the client sees. Each pair of scales has the one in which an end
    writes its window, and the one in which the other end reads it.
    """

    expected: int
    is_answered: bool = False
    is_handed_over: bool = False
    """This is true once the node has all the bytes that the client will not send again."""
    shift: int = 0
    stamp_shift: int = 0
    client_scales: tuple[int, int] = (0, 0)
    node_scales: tuple[int, int] = (0, 0)

    def answer(self, opening: Opening, synack: Tcp) -> None:
        """Learn the translation from the node's SYN/ACK. Windows are scaled only if both SYNs have the option."""
        self.is_answered = opening.is_answered = True
        opening.node_mss, opening.node_awaits = synack.mss or 536, synack.ack
        self.shift = synack.seq + 1 - self.expected
        self.stamp_shift = 0 if synack.stamp is None else synack.stamp - self.expected
        if opening.offer.scale is not None:
            self.node_scales = synack.scale or 0, OWN_SCALE
            self.client_scales = opening.offer.scale, 0 if synack.scale is None else opening.offer.scale

    def for_node(self, frame: bytes, packet: Packet) -> bytes:
        if not packet.flags & ACK:
            return frame
        return renumbered(frame, packet, self.client_scales, ack=self.shift, echo=self.stamp_shift)

    def for_client(self, frame: bytes, packet: Packet) -> bytes:
        return renumbered(frame, packet, self.node_scales, seq=-self.shift, stamp=-self.stamp_shift)
