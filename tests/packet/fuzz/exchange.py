"""Connect a modelled client and a modelled node through the real programs, for services whose handshakes gale answers.

Unlike the oracle, this knows nothing about how gale works. It only shows what the two ends of a connection get.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import pairwise
from random import Random

from gale.linux.bpf.headers import Action, verdicts
from tests.packet.fuzz.harness import Harness
from tests.packet.fuzz.scenarios import OWN_MAC, ROUTER_MACS
from tests.packet.oracle.connection import signed
from tests.packet.oracle.flows import NUMBERS
from tests.packet.oracle.parse import ACK, RST, SYN, Packet, parse
from tests.packet.oracle.proxy import Node, Segment
from tests.packet.oracle.segments import End, Tcp, missing_sum, syn_options

SEGMENT_SIZE = 1440
RETRANSMISSIONS_MAX = 40
_TIMEOUT_NS = 200_000_000
_NODE_LINK = OWN_MAC + bytes.fromhex("020000001401")
_SENT = {verdict.name for verdict in verdicts() if verdict.action in (Action.REDIRECT, Action.REPLY)}

Piece = tuple[int, int]
"""A Piece is the range of the client's bytes that one segment carries."""
HANDSHAKE_ACK = (0, 0)


def pieces_of(size: int, cuts: Iterable[int] = ()) -> list[Piece]:
    """Return the segments for this many bytes, which are cut at these offsets and wherever they would be too long."""
    edges = sorted({0, size, *cuts})
    ranges = pairwise(edges)
    return [(at, min(at + SEGMENT_SIZE, end)) for start, end in ranges for at in range(start, end, SEGMENT_SIZE)]


class Exchange:
    """An Exchange is one connection, from the moment at which its client has got the SYN/ACK.

    `is_lost` is asked about each frame after that, on each of the four paths to and from gale. The node's segments wait
    until `let_node_answer` is called.
    """

    def __init__(self, harness: Harness, client: End, service: End, stream: bytes, node_cookies: bool = False) -> None:
        rng = Random(client[1] + len(stream))
        self._harness, self.client, self.service, self.stream = harness, client, service, stream
        self.node, self.has_node_cookies = Node(rng, node_cookies), node_cookies
        self.is_lost: Callable[[], bool] = lambda: False
        self.first = rng.choice((rng.randrange(NUMBERS), NUMBERS - 100))
        self.expected = 0
        self.acknowledged = 0
        self.was_reset = False
        self.retransmissions = 0
        self.verdicts = list[str]()
        self.node_ports = set[int]()
        self.sent_to_node = list[Tcp]()
        self._node_ends = client, service
        self._answers = deque[Segment]()
        self.send(Tcp(SYN, self.first - 1, 0, 64240, syn_options(SEGMENT_SIZE, True, 7)))

    @property
    def received(self) -> bytes:
        """Return what the server can read."""
        return self.node.open.read if self.node.open else b""

    def send(self, segment: Tcp) -> None:
        self._through("public", segment.frame(ROUTER_MACS, self.client, self.service))

    def send_piece(self, piece: Piece) -> None:
        self.send(Tcp(ACK, self.first + piece[0], self.expected, 502, data=self.stream[slice(*piece)]))

    def let_node_answer(self) -> None:
        while self._answers:
            flags, seq, ack, _ = self._answers.popleft()
            options = syn_options(SEGMENT_SIZE, True, 7) if flags & SYN else b""
            self._through("private", Tcp(flags, seq, ack, 502, options).frame(_NODE_LINK, *self._node_ends))

    def deliver(self, pieces: Sequence[Piece], is_node_fast: bool = True) -> None:
        """Send segments in this order, and retransmit until all are acknowledged or the client gives up.

        A fast node answers before the client's next segment arrives, and a slow one after its last. After a timeout,
        the client repeats only its first unacknowledged segment, and the node its SYN/ACK.
        """
        for piece in pieces:
            self.send_piece(piece)
            if is_node_fast:
                self.let_node_answer()
        self.let_node_answer()
        while (
            self.acknowledged < len(self.stream) and not self.was_reset and self.retransmissions < RETRANSMISSIONS_MAX
        ):
            self.retransmissions += 1
            self._harness.set_clocks(self._harness.now_ns + _TIMEOUT_NS)
            ends = [end for _, end in pieces if end > self.acknowledged]
            self.send_piece((self.acknowledged, min(*ends, len(self.stream), self.acknowledged + SEGMENT_SIZE)))
            self.let_node_answer()
            if again := self.node.repeat():
                self._answers.append(again)
                self.let_node_answer()

    def _through(self, side: str, frame: bytes) -> None:
        if self.is_lost():
            return
        verdict, frames = self._harness.run(side, frame)
        self.verdicts.append(verdict)
        while frames and verdict in _SENT:
            packet = parse(frames)
            assert isinstance(packet, Packet), packet
            segment = Tcp.of(frames, packet)
            assert segment
            assert not missing_sum(frames, packet)
            frames = frames[packet.end :]
            if self.is_lost():
                continue
            if packet.destination == self.client[0]:
                self._to_client(segment)
            else:
                self._to_node(packet, segment)

    def _to_client(self, segment: Tcp) -> None:
        if segment.flags & RST:
            self.was_reset |= segment.seq == self.expected
        elif segment.flags & SYN:
            self.expected = (segment.seq + 1) % NUMBERS
        elif segment.seq == self.expected:
            self.acknowledged = max(self.acknowledged, signed(segment.ack - self.first))

    def _to_node(self, packet: Packet, segment: Tcp) -> None:
        self._node_ends = (packet.destination, packet.destination_port), (packet.source, packet.source_port)
        self.node_ports.add(packet.destination_port)
        self.sent_to_node.append(segment)
        if answer := self.node.receive(Segment(segment.flags, segment.seq, segment.ack, segment.data)):
            self._answers.append(answer)
