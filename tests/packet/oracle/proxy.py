"""Model a node's TCP stack, to find out whether a client can make a server read a forged PROXY header.

The modelled stack is as lenient as any real one. It accepts data in a SYN and old acknowledgements, and if segments
overlap, the later bytes win.
"""

from dataclasses import dataclass, field
from ipaddress import ip_address
from itertools import count, takewhile
from random import Random
from typing import NamedTuple

from tests.packet.oracle.parse import ACK, FIN, RST, SYN

NUMBERS, WINDOW, URG = 1 << 32, 1 << 16, 0x20
SIGNATURES = b"\r\n\r\n\0\r\nQUIT\n", b"PROXY "


def header(client: tuple[bytes, int], service: tuple[bytes, int], version: int = 2) -> bytes:
    """Return the PROXY header for a connection from a client to a service."""
    if version == 1:
        source, destination = ip_address(client[0]), ip_address(service[0])
        return f"PROXY TCP{source.version} {source} {destination} {client[1]} {service[1]}\r\n".encode()
    ends = client[0] + service[0] + client[1].to_bytes(2) + service[1].to_bytes(2)
    return SIGNATURES[0] + bytes((0x21, 0x11 if len(client[0]) == 4 else 0x21)) + len(ends).to_bytes(2) + ends


class Segment(NamedTuple):
    """A Segment is the flags, numbers and data of a TCP segment."""

    flags: int
    seq: int
    ack: int
    data: bytes = b""


def is_guess(segment: Segment, right: bytes) -> bool:
    """Return whether a client could supply the header if the segment's numbers happened to be a SYN cookie.

    gale's probes do not count, because a client cannot vary their `ack - seq`.
    """
    flags, seq, ack, data = segment
    if flags & (SYN | RST) or data.startswith(right) or (ack - seq) % (NUMBERS // 2) == NUMBERS // 4:
        return False
    if not data:
        return not flags & FIN
    return bool(flags & URG) or any(data[: len(start)] == start[: len(data)] for start in SIGNATURES)


@dataclass
class Connection:
    """A Connection is the node's end of a TCP connection, which reassembles the client's stream."""

    start: int  # This is the sequence number of the stream's first byte.
    own: int  # The client has to acknowledge this number.
    accepted: bool = False
    finished: bool = False
    stream: bytes = b""
    read: bytes = b""  # The server reads the stream without its urgent bytes.
    ahead: dict[int, int] = field(default_factory=dict)

    def take(self, seq: int, data: bytes, urgent: bool = False) -> None:
        """Add a segment's data to the stream. With `urgent`, its first byte is the urgent one."""
        offset, known = (seq - self.start + NUMBERS // 2) % NUMBERS - NUMBERS // 2, len(self.stream)
        self.ahead.update(enumerate(data, offset))
        new = bytes(map(self.ahead.get, takewhile(self.ahead.__contains__, count(known))))
        self.stream += new
        self.read += new[1:] if urgent and offset == known else new

    @property
    def awaited(self) -> int:
        return (self.start + len(self.stream)) % NUMBERS


class Node:
    """A Node is the TCP stack for one pair of ports.

    As in Linux, a SYN cookie is the client's sequence number plus a secret plus a code from 0 to 3 for the MSS, and the
    previous secret is still accepted.
    """

    def __init__(self, rng: Random, cookies: bool) -> None:
        self._rng, self._secret = rng, rng.randrange(1, NUMBERS) if cookies else 0
        self._previous_secret = self._secret
        self.open: Connection | None = None

    def change_secret(self) -> None:
        if self._secret:
            self._previous_secret, self._secret = self._secret, self._rng.randrange(1, NUMBERS)

    def repeat(self) -> Segment | None:
        """Return the SYN/ACK that the node's timer retransmits, if there is one."""
        return (
            Segment(SYN | ACK, self.open.own - 1, self.open.awaited) if self.open and not self.open.accepted else None
        )

    def receive(self, segment: Segment) -> Segment | None:
        """Process a segment, and return the node's reply."""
        flags, seq, ack, data = segment
        if flags & RST:
            if self.open and (seq - self.open.awaited) % NUMBERS < WINDOW:
                self.open = None
            return None
        if flags & SYN:
            return self._syn(segment)
        secrets = self._secret, self._previous_secret
        if not self.open and self._secret and any((ack - seq - secret) % NUMBERS < 4 for secret in secrets):
            self.open = Connection(seq, ack)
        if not (known := self.open) or (not known.accepted and ack != known.own):
            return Segment(RST, ack, 0)
        if (seq + len(data) - known.awaited) % NUMBERS < WINDOW and not known.finished:
            known.accepted = True
            known.take(seq, data, bool(flags & URG))
            known.finished = bool(flags & FIN) and (seq + len(data)) % NUMBERS == known.awaited
            if not data:
                return None
        return Segment(ACK, known.own, known.awaited)

    def _syn(self, segment: Segment) -> Segment | None:
        if self.open and self.open.accepted:
            return Segment(ACK, self.open.own, self.open.awaited)
        if self._secret:
            return Segment(SYN | ACK, segment.seq + self._secret + self._rng.randrange(4), segment.seq + 1)
        if not self.open or self.open.start != (segment.seq + 1) % NUMBERS:
            self.open = Connection((segment.seq + 1) % NUMBERS, self._rng.randrange(NUMBERS))
            self.open.take(segment.seq + 1, segment.data)
        return self.repeat()

    def is_misled(self, right: bytes) -> bool:
        """Return whether the server has read a PROXY header that is not the right one."""
        read = self.open.read if self.open else b""
        return read.startswith(SIGNATURES) and not right.startswith(read[: len(right)])
