"""Fuzz the PROXY protocol with conversations between a hostile client, the real programs and a modelled node."""

import struct
from collections import Counter, deque
from ipaddress import ip_address
from random import Random

from gale.linux.bpf.test_run import run_program
from tests.packet import packets
from tests.packet.balancer import Balancer
from tests.packet.fuzz import frames
from tests.packet.oracle.checksum import checksum_of
from tests.packet.oracle.parse import ACK, DESTINATION_OPTIONS, FIN, RST, SYN, TCP, Packet, parse
from tests.packet.oracle.proxy import NUMBERS, URG, Node, Segment, header, is_guess

STEPS, LOSS = 24, 0.25
XDP_REDIRECT, TC_REDIRECT = 4, 7
_FLAGS = (*[ACK] * 14, SYN, SYN, RST, RST | ACK, FIN | ACK, SYN | ACK, SYN | FIN, URG | ACK, 0)


class Conversation:
    """A Conversation is one random exchange from its own client port, to a service with this `version` of the header.

    It raises AssertionError if the server reads a forged header, or if a program emits an invalid segment.
    """

    def __init__(self, balancer: Balancer, port: int, seen: Counter[str], version: int) -> None:
        self._balancer, self._seen, self._rng = balancer, seen, Random(port)
        builder = packets.FrameBuilder(self._rng.choice((4, 6)))
        client, service, other = (
            ip_address(builder.address(who)).packed for who in (packets.CLIENT, packets.VIP, packets.NEIGHBOUR)
        )
        self._ends = self._back = (client, port), (service, packets.WEB)
        self._right = header(*self._ends, version)
        self._wrong = header((other, 1), (service, packets.WEB), self._rng.choice((1, 2)))
        self._cookies, self._has_connected = self._rng.random() < 0.3, False
        self._node, self._answers, self._log = Node(self._rng, self._cookies), deque[Segment](), list[object]()
        self._firsts, self._acks = [self._rng.choice((1, 9, self._rng.randrange(NUMBERS)))], [1]

    def run(self) -> None:
        rng = self._rng
        self._from_client(Segment(SYN, self._firsts[0] - 1, 0, rng.choice((b"", self._wrong))))
        for _ in range(STEPS):
            while self._answers and rng.random() < 0.8:
                self._from_node(self._answers.popleft())
            roll = rng.random()
            if roll < 0.03 and not self._cookies:
                self._log.append("as after a failover")
                self._balancer.table("handshakes").clear()
            elif roll < 0.06 and self._cookies:
                self._log.append("a minute passes")
                self._node.change_secret()
            elif roll > 0.9 and self._cookies:
                self._log.append("the node closes the connection, and its reset is still on the wire")
                self._node.open = None
            elif roll < 0.08 and (again := self._node.repeat()):
                self._answers.append(again)
            else:
                self._from_client(self._any_segment())

    def _any_segment(self) -> Segment:
        rng, size = self._rng, len(self._right)
        flags, first, ack = rng.choice(_FLAGS), rng.choice(self._firsts[-2:]), rng.choice(self._acks[-3:])
        shift = rng.choice((0, 0, 0, -size, -size, -size - 1, -1, 1, size))
        wrong = self._wrong
        data = rng.choice((b"", b"", wrong, wrong, b"x" + wrong, wrong[:1], wrong[1:], b"PROXY ", wrong.ljust(1420)))
        if rng.random() < 0.2:
            data = b"x" * 1420  # This is harmless and leaves no room, so it overtakes the header.
        if flags & SYN:
            self._firsts.append(first + shift)
        return Segment(flags, first + shift - bool(flags & SYN), ack + rng.choice((0, 0, 0, shift + size)), data)

    def _from_client(self, segment: Segment) -> None:
        rng, ((client, _), (service, _)) = self._rng, self._ends
        self._log.append(("client", *segment[:3], len(segment.data)))
        payload, longer = written(segment, *self._ends, rng.choice((0, 12, 40))), rng.random() < 0.1
        extensions = [frames.extension(DESTINATION_OPTIONS)] * longer
        sent = [frames.ip(client, service, TCP, payload, options=b"\1" * 4 * longer, extensions=extensions)]
        if len(payload) > 24 and rng.random() < 0.05:
            sent = list(frames.fragments(client, service, TCP, payload, rng.randrange(1 << 16), 24))
        for packet in (candidate for candidate in sent if len(candidate) <= 1500):
            frame = frames.ethernet(
                _macs(packets.PUBLIC_MAC, packets.ROUTER_MAC), packet, rng.choice((b"", b"\x81\0\0\5"))
            )
            run = run_program(self._balancer.program.public_fd, frame + b"\xee" * rng.choice((0, 0, 6)))
            if run.returned == XDP_REDIRECT:
                self._to_node(*_read(run.packet))

    def _to_node(self, packet: Packet, segment: Segment) -> None:
        if self._rng.random() < LOSS:
            return
        self._log.append(("to the node", *segment[:3], len(segment.data)))
        self._back = (packet.destination, packet.destination_port), (packet.source, packet.source_port)
        if self._cookies and not self._has_connected:
            assert not is_guess(segment, self._right), "\n".join(map(str, ("guessed", *self._log)))
        if answer := self._node.receive(segment):
            self._answers.append(answer)
        self._has_connected |= bool(self._node.open)
        assert not self._node.is_misled(self._right), "\n".join(map(str, ("misled", self._cookies, *self._log)))
        self._seen["right header"] += bool(self._node.open and self._node.open.read.startswith(self._right))

    def _from_node(self, segment: Segment) -> None:
        self._log.append(("node", *segment[:3]))
        sent = frames.ip(self._back[0][0], self._back[1][0], TCP, written(segment, *self._back, 0))
        frame = frames.ethernet(_macs(packets.PRIVATE_MAC, packets.NODE_MACS[packets.NODE_A]), sent)
        run = run_program(self._balancer.program.private_fd or 0, frame)
        if run.returned != TC_REDIRECT:
            return
        packet, got = _read(run.packet)
        if packet.destination != self._ends[0][0]:
            self._seen["turned"] += 1
            self._to_node(packet, got)
        elif got.flags & SYN:
            assert got.ack in [first % NUMBERS for first in self._firsts]
            self._acks += [got.seq + 1] * (1 if len(self._acks) > 1 else 2)


def _macs(*macs: str) -> bytes:
    return bytes.fromhex("".join(macs).replace(":", ""))


def written(segment: Segment, source: frames.End, destination: frames.End, options: int) -> bytes:
    numbers = segment.seq % NUMBERS, segment.ack % NUMBERS
    start = struct.pack("!HHIIBBH", source[1], destination[1], *numbers, 20 + options << 2, segment.flags, 1024)
    rest = bytes(2) + b"\1" * options + segment.data
    check = checksum_of(frames.pseudo(source[0], destination[0], TCP, 18 + len(rest)) + start + rest)
    return start + check.to_bytes(2) + rest


def _read(frame: bytes) -> tuple[Packet, Segment]:
    packet = parse(frame, True)
    assert isinstance(packet, Packet), packet
    body = frame[packet.transport : packet.end]
    assert not packet.fragment
    assert packet.length <= 1500
    assert packet.version == 6 or not checksum_of(frame[packet.at : packet.transport])
    assert not checksum_of(frames.pseudo(packet.source, packet.destination, TCP, len(body)) + body)
    return packet, Segment(body[13], packet.sequence, int.from_bytes(body[8:12]), body[body[12] >> 4 << 2 :])
