"""Read, build and renumber TCP segments with their options (RFC 9293, 7323 and 2018)."""

from collections.abc import Iterator
from struct import Struct
from typing import NamedTuple

from tests.packet.oracle.checksum import checksum_of, number, updated_checksum
from tests.packet.oracle.flows import NUMBERS
from tests.packet.oracle.parse import TCP, Packet

PUSH = 0x08
END, NOP, MSS, SCALE, SACK_PERMITTED, SACK, TIMESTAMPS = 0, 1, 2, 3, 4, 5, 8

_HEADER = Struct("!HHIIBBHHH")
_IP4 = Struct("!BBHHHBBH4s4s")
_IP6 = Struct("!IHBB16s16s")

End = tuple[bytes, int]
"""An End is an address and a port."""


class Tcp(NamedTuple):
    """A Tcp is a segment without its ports and its checksum. Its numbers are taken modulo 2**32 when it is built."""

    flags: int
    seq: int
    ack: int = 0
    window: int = 0
    options: bytes = b""
    data: bytes = b""

    @staticmethod
    def of(frame: bytes, packet: Packet) -> "Tcp | None":
        """Return a packet's segment, or None if the length of its header is impossible."""
        whole = frame[packet.transport : packet.end]
        _, _, seq, ack, words, flags, window, _, _ = _HEADER.unpack_from(whole)
        size = words >> 4 << 2
        return Tcp(flags, seq, ack, window, whole[20:size], whole[size:]) if 20 <= size <= len(whole) else None

    def option(self, kind: int, size: int) -> bytes | None:
        """Return the value of the last option of this kind that has the right size."""
        values = [
            self.options[at:end] for found, at, end in _options(self.options) if (found, end - at) == (kind, size)
        ]
        return values[-1] if values else None

    @property
    def mss(self) -> int:
        return int.from_bytes(self.option(MSS, 2) or b"")

    @property
    def scale(self) -> int | None:
        value = self.option(SCALE, 1)
        return min(value[0], 14) if value else None

    @property
    def permits_sack(self) -> bool:
        return self.option(SACK_PERMITTED, 0) is not None

    @property
    def stamp(self) -> int | None:
        value = self.option(TIMESTAMPS, 8)
        return int.from_bytes(value[:4]) if value else None

    def packet(self, source: End, destination: End) -> bytes:
        """Return the segment in an IP packet that has a TTL of 64 and must not be fragmented."""
        numbers = self.seq % NUMBERS, self.ack % NUMBERS, 20 + len(self.options) << 2, self.flags, self.window
        rest = self.options + self.data
        unsummed = _HEADER.pack(source[1], destination[1], *numbers, 0, 0) + rest
        check = checksum_of(_pseudo_header(source[0], destination[0], len(unsummed)) + unsummed)
        segment = unsummed[:16] + check.to_bytes(2) + unsummed[18:]
        if len(source[0]) == 16:
            return _IP6.pack(6 << 28, len(segment), TCP, 64, source[0], destination[0]) + segment
        fields = 0x45, 0, 20 + len(segment), 0, 0x4000, 64, TCP
        check = checksum_of(_IP4.pack(*fields, 0, source[0], destination[0]))
        return _IP4.pack(*fields, check, source[0], destination[0]) + segment

    def frame(self, link: bytes, source: End, destination: End) -> bytes:
        """Return the segment in a frame that starts with these MAC addresses and VLAN tags."""
        return link + (b"\x08\x00" if len(source[0]) == 4 else b"\x86\xdd") + self.packet(source, destination)


def syn_options(mss: int, permits_sack: bool, scale: int | None) -> bytes:
    scaling = b"" if scale is None else bytes((NOP, SCALE, 3, scale))
    return bytes((MSS, 4)) + mss.to_bytes(2) + bytes((NOP, NOP, SACK_PERMITTED, 2)) * permits_sack + scaling


def timestamps(stamp: int | None, echo: int | None) -> bytes:
    """Return the option, or nothing if one of the ends has no timestamp."""
    return b"" if stamp is None or echo is None else bytes((NOP, NOP, TIMESTAMPS, 10)) + _words(stamp, echo)


def sack(*edges: int) -> bytes:
    return bytes((NOP, NOP, SACK, 2 + 4 * len(edges))) + _words(*edges)


def missing_sum(frame: bytes, packet: Packet) -> int:
    """Return 0 if a segment's checksum is right, and otherwise what has to be added to it."""
    whole = frame[packet.transport : packet.end]
    return checksum_of(_pseudo_header(packet.source, packet.destination, len(whole)) + whole)


def rescaled(window: int, old_scale: int, new_scale: int) -> int:
    return min(window * 2**old_scale // 2**new_scale, 0xFFFF)


def renumbered(
    frame: bytes, packet: Packet, scales: tuple[int, int], seq: int = 0, ack: int = 0, stamp: int = 0, echo: int = 0
) -> bytes:
    """Add to a segment's numbers, and change its window's scale. SACK blocks move with the acknowledgement number."""
    start, out = packet.transport, bytearray(frame)
    segment = Tcp.of(frame, packet)
    options = segment.options if segment else b""
    additions = [(4, seq), (8, ack)]
    for kind, at, end in _options(options):
        if kind == TIMESTAMPS and end - at == 8:
            additions += [(20 + at, stamp), (24 + at, echo)]
        elif kind == SACK:
            additions += [(20 + edge, ack) for edge in range(at, end - 3, 4)]
    for at, addend in additions:
        out[start + at : start + at + 4] = _words(int.from_bytes(frame[start + at : start + at + 4]) + addend)
    out[start + 14 : start + 16] = rescaled(int.from_bytes(frame[start + 14 : start + 16]), *scales).to_bytes(2)
    header = slice(start, start + 20 + len(options))
    change = number(bytes(out[header])) - number(frame[header])
    out[start + 16 : start + 18] = updated_checksum(number(frame[start + 16 : start + 18]), change).to_bytes(2)
    return bytes(out)


def with_quote_renumbered(frame: bytes, packet: Packet, inner: Packet, addend: int) -> bytes:
    """Add to the sequence number that an ICMP error quotes. Only the error's own checksum follows."""
    out, at, check = bytearray(frame), inner.transport + 4, packet.transport + 2
    out[at : at + 4] = _words(int.from_bytes(frame[at : at + 4]) + addend)
    change = number(bytes(out[at : at + 4])) - number(frame[at : at + 4])
    out[check : check + 2] = updated_checksum(number(frame[check : check + 2]), change).to_bytes(2)
    return bytes(out)


def _options(options: bytes) -> Iterator[tuple[int, int, int]]:
    """Yield the kind of each option, and where its value starts and ends. A malformed option ends the list."""
    at = 0
    while at + 1 < len(options) and options[at] != END:
        kind, size = options[at : at + 2]
        if kind == NOP:
            at += 1
            continue
        if not 2 <= size <= len(options) - at:
            return
        yield kind, at + 2, at + size
        at += size


def _pseudo_header(source: bytes, destination: bytes, size: int) -> bytes:
    return source + destination + _words(size, TCP)


def _words(*numbers: int) -> bytes:
    return b"".join((value % NUMBERS).to_bytes(4) for value in numbers)
