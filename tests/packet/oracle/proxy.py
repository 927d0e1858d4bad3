"""What a node's TCP makes of the segments that reach it, and the PROXY header with which each stream must begin.

The node is as lenient as any stack: it takes data in a SYN, old acknowledgements, and the later of overlapping bytes.
"""

from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple

from tests.packet.oracle.parse import ACK, FIN, RST, SYN

NUMBERS, WINDOW, URG = 1 << 32, 1 << 16, 0x20
SIGNATURES = b"\r\n\r\n\0\r\nQUIT\n", b"PROXY "


def header(client: tuple[bytes, int], service: tuple[bytes, int]) -> bytes:
    ends = client[0] + service[0] + client[1].to_bytes(2) + service[1].to_bytes(2)
    return SIGNATURES[0] + bytes((0x21, 0x11 if len(client[0]) == 4 else 0x21)) + len(ends).to_bytes(2) + ends


class Segment(NamedTuple):
    flags: int
    seq: int
    ack: int
    data: bytes = b""


@dataclass
class Connection:
    start: int  # the number of the stream's first byte
    own: int  # what the client has to acknowledge
    accepted: bool = False
    finished: bool = False
    stream: bytes = b""
    read: bytes = b""  # by the server: without urgent bytes
    ahead: dict[int, int] = field(default_factory=dict)

    def take(self, seq: int, data: bytes, urgent: bool = False) -> None:
        self.ahead |= {(seq + at - self.start) % NUMBERS: byte for at, byte in enumerate(data)}
        while (at := len(self.stream)) in self.ahead:
            self.stream += bytes((self.ahead[at],))
            self.read += b"" if urgent and at == (seq - self.start) % NUMBERS else self.stream[-1:]

    @property
    def awaited(self) -> int:
        return (self.start + len(self.stream)) % NUMBERS


class Node:
    """One pair of ports. As in Linux, a SYN cookie is the client's number plus a secret plus a code from 0 to 3 for the
    segment size, and the secret before the present one is still accepted."""

    def __init__(self, rng: Random, cookies: bool) -> None:
        self._rng, self._secret = rng, rng.randrange(1, NUMBERS) if cookies else 0
        self._previous_secret = self._secret
        self.open: Connection | None = None

    def change_secret(self) -> None:
        if self._secret:
            self._previous_secret, self._secret = self._secret, self._rng.randrange(1, NUMBERS)

    def repeat(self) -> Segment | None:
        """What its timer sends."""
        return (
            Segment(SYN | ACK, self.open.own - 1, self.open.awaited) if self.open and not self.open.accepted else None
        )

    def receive(self, segment: Segment) -> Segment | None:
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
        """The server reads a header, and not the right one."""
        read = self.open.read if self.open else b""
        return read.startswith(SIGNATURES) and not right.startswith(read[: len(right)])
