"""Generate the frames of clients and nodes for connections whose handshake gale answers itself."""

from collections.abc import Callable
from itertools import pairwise
from random import Random

from tests.packet.fuzz.frames import ethernet
from tests.packet.fuzz.hellos import random_hello
from tests.packet.fuzz.mutate import mutated
from tests.packet.fuzz.scenarios import OWN_MAC, ROUTER_MACS
from tests.packet.fuzz.traffic import EVENT, PRIVATE, PUBLIC, TAGS, Input, Traffic, error
from tests.packet.oracle.checksum import number, updated_checksum
from tests.packet.oracle.flows import NUMBERS, Flow
from tests.packet.oracle.parse import ACK, FIN, LATER, RST, SYN, TCP, Packet, parse
from tests.packet.oracle.segments import PUSH, End, Tcp, missing_sum, sack, syn_options, timestamps
from tests.packet.oracle.splicing import SplicingModel
from tests.packet.oracle.world import Dispatcher

AT_ONCE = 6
_NODE_LINK = OWN_MAC + bytes.fromhex("020000001401")
_MSS = (0, 100, 536, 1219, 1220, 1240, 1360, 1439, 1440, 1460, 1460, 8960)


class SplicedTraffic:
    """A SplicedTraffic interleaves conversations with each other, with events, and with the frames of `Traffic`."""

    def __init__(self, rng: Random, model: SplicingModel) -> None:
        self._rng, self._model, self._other = rng, model, Traffic(rng, model)
        self._conversations = [Conversation(rng, model) for _ in range(AT_ONCE)]

    def next(self) -> Input:
        rng = self._rng
        roll, which = rng.random(), rng.randrange(AT_ONCE)
        if roll < 0.03:
            return EVENT, rng.randbytes(4)
        if roll < 0.1:
            return self._other.next()
        if self._conversations[which].is_over:
            earlier = rng.choice(self._conversations) if roll < 0.4 else None
            self._conversations[which] = Conversation(rng, self._model, earlier)
        side, frame = self._conversations[which].next()
        if rng.random() < 0.12:
            frame = mutated(rng, frame)
            frame = _with_right_checksum(frame) if rng.random() < 0.6 else frame
        return side, frame


class Conversation:
    """A Conversation is a client and its node, which mostly follow TCP. It may reuse the port of an earlier one."""

    def __init__(self, rng: Random, model: SplicingModel, earlier: "Conversation | None" = None) -> None:
        self._rng, self._model = rng, model
        dispatchers = [listener for listener in model.world.listeners if isinstance(listener, Dispatcher)]
        self._dispatcher: Dispatcher = (
            earlier._dispatcher if earlier and rng.random() < 0.8 else rng.choice(dispatchers)
        )
        self._service = self._dispatcher.address, self._dispatcher.port
        self._client: End = rng.randbytes(len(self._dispatcher.address)), rng.choice((40000, rng.randrange(1, 65536)))
        if earlier and len(earlier._client[0]) == len(self._client[0]):
            self._client = earlier._client
        self._link = ROUTER_MACS + rng.choice(TAGS)
        self._first, self._node_first, self._stamp, self._node_stamp = (self._any_number() for _ in range(4))
        self._is_stamped = rng.random() < 0.7
        self._expected: int | None = None
        self._stream = random_hello(rng) + rng.randbytes(rng.choice((0, 0, 30, 2000)))
        self._pieces = self._cut()
        self._steps = len(self._pieces) + rng.choice((3, 12, 25))

    @property
    def is_over(self) -> bool:
        return self._steps <= 0

    def next(self) -> Input:
        rng = self._rng
        self._steps -= 1
        if self._expected is None:
            syn = Tcp(SYN, (self._first - 1) % NUMBERS, 0, 64240, self._syn_options(self._stamp, 0))
            self._expected = (
                self._model.cookies(*self._client, self._dispatcher).make(syn, self._dispatcher.servers) + 1
            )
            if rng.random() < 0.8:
                self._pieces.append((0, 0))
            return PUBLIC, syn.frame(self._link, self._client, self._service)
        flow = self._model.flow_of(*self._client, self._dispatcher)
        if flow and rng.random() < 0.5:
            return PRIVATE, self._from_node(flow)
        if flow and rng.random() < 0.05:
            quote = Tcp(ACK, self._expected, self._first, data=b"answer").packet(self._service, self._client)
            packet = error(rng, self._client[0], self._service[0], quote[: rng.choice((-18, None))])
            return PUBLIC, ethernet(self._link[:12], packet, self._link[12:])
        return PUBLIC, self._from_client(self._expected).frame(self._link, self._client, self._service)

    def _any_number(self) -> int:
        """Return a sequence number or timestamp, which is often about to wrap."""
        return self._rng.choice((NUMBERS - self._rng.randrange(1, 2000), self._rng.randrange(NUMBERS)))

    def _cut(self) -> list[tuple[int, int]]:
        """Return the ranges in which the stream is sent, last first. They may overlap, repeat, or be out of order."""
        rng, size = self._rng, len(self._stream)
        cuts = {0, size, *range(0, size, rng.choice((1400, 1400, 3000)))}
        cuts |= {rng.randrange(min(size, rng.choice((8, 200, size)))) for _ in range(rng.choice((0, 1, 3, 12)))}
        edges = sorted(cuts, reverse=True)
        pieces = [(max(0, start - rng.choice((0, 0, 0, 7))), end) for end, start in pairwise(edges)]
        if rng.random() < 0.5:
            return pieces + rng.sample(pieces, rng.randrange(len(pieces) + 1))
        return pieces

    def _from_client(self, expected: int) -> Tcp:
        rng, size = self._rng, len(self._stream)
        self._stamp += rng.choice((0, 1, 500, -3))
        flags, ack, (start, end) = ACK, expected, (size, size)
        if self._pieces and rng.random() < 0.85:
            start, end = self._pieces.pop()
            flags |= FIN if end == size and rng.random() < 0.1 else PUSH
        elif rng.random() < 0.6:
            ack += rng.choice((0, 0, 0, 1, 6, 256, 1 << 24))
            start = rng.choice((0, 0, -1, size, rng.randrange(size), 40_000))
            end = start + rng.choice((0, 0, 1, 100))
        else:
            flags = rng.choice((ACK, ACK, ACK, FIN | ACK, FIN | ACK, RST, RST | ACK, SYN))
        data = self._stream[start:end] if start >= 0 and rng.random() < 0.97 else rng.randbytes(end - start)
        options = self._options(self._stamp, expected, lambda: expected + rng.randrange(3000))
        return Tcp(flags, self._first + start, ack, rng.choice((0, 502, 65535)), options, data)

    def _from_node(self, flow: Flow) -> bytes:
        rng, splice = self._rng, self._model.splices[flow.node_tuple]
        node, gale = (flow.node_address, flow.listener.target_port), (flow.source, flow.source_port)
        roll, link = rng.random(), _NODE_LINK + rng.choice(TAGS[:4])
        if roll < 0.04:
            quote = Tcp(SYN, self._first - 1).packet(gale, node)
            return ethernet(link[:12], error(rng, node[0], gale[0], quote), link[12:])
        if roll < (0.1 if splice.is_answered else 0.8):
            options = self._syn_options(self._node_stamp, self._stamp)
            segment = Tcp(SYN | ACK, self._node_first - rng.choice((*[1] * 9, 77)), self._first, 65160, options)
        elif roll > 0.98 or (roll > 0.95 and not splice.is_answered):
            segment = Tcp(RST | ACK, 0, self._first + rng.choice((0, 0, 0, 1)))
        else:
            flags = rng.choice((*[ACK] * 12, ACK | PUSH, ACK | FIN, RST, RST | ACK))
            ack = self._first + rng.choice((0, 0, 3, 3, len(self._stream), len(self._stream), -5000))
            options = self._options(self._node_stamp + 9, self._stamp, lambda: self._first + rng.randrange(3000))
            data = rng.randbytes(rng.choice((0, 0, 7)))
            segment = Tcp(flags, self._node_first, ack, rng.choice((1, 509, 65535)), options, data)
        return segment.frame(link, node, gale)

    def _syn_options(self, stamp: int, echo: int) -> bytes:
        rng = self._rng
        options = syn_options(rng.choice(_MSS), rng.random() < 0.7, rng.choice((None, 0, 7, 7, 10, 14, 200)))
        return self._disturbed(options[rng.choice((0, 0, 0, 4)) :] + timestamps(stamp, echo) * self._is_stamped)

    def _options(self, stamp: int, echo: int, edge: Callable[[], int]) -> bytes:
        blocks = self._rng.choice((0, 0, 0, 0, 1, 3))
        selective = sack(*(edge() for _ in range(2 * blocks))) if blocks else b""
        return self._disturbed(timestamps(stamp, echo) * self._is_stamped + selective)

    def _disturbed(self, options: bytes) -> bytes:
        """Sometimes move the options to odd offsets, or put an unknown or malformed one before them."""
        if self._rng.random() < 0.85:
            return options
        before = self._rng.choice((b"\1", b"\1\1\1", b"\x1e\3\0", b"\0", b"\x08\1", b"\x08\x09", b"\5\7\1\2\3\4\5"))
        options = (before + options)[:40]
        return options + bytes(-len(options) % 4)


def _with_right_checksum(frame: bytes) -> bytes:
    """Repair a mutated segment's checksum, so that gale looks at the rest of it."""
    packet = parse(frame)
    if not isinstance(packet, Packet) or packet.protocol != TCP or packet.fragment == LATER:
        return frame
    at = packet.transport + 16
    check = updated_checksum(number(frame[at : at + 2]), -missing_sum(frame, packet))
    return frame[:at] + check.to_bytes(2) + frame[at + 2 :]
