"""Build the replies with which a service without members refuses a new client (RFC 9293, 792 and 4443)."""

from struct import pack

from tests.packet.oracle.checksum import checksum_of
from tests.packet.oracle.parse import ACK, ICMP, ICMP6, RST, Packet
from tests.packet.oracle.segments import Tcp

QUOTE_MAX = 128
"""A datagram whose headers are longer gets no error."""


def reset(packet: Packet, link: bytes) -> bytes:
    """Return the reset for a SYN, in a frame that starts with these MAC addresses and VLAN tags."""
    ends = (packet.destination, packet.destination_port), (packet.source, packet.source_port)
    return Tcp(RST | ACK, 0, packet.sequence + 1).frame(link, *ends)


def port_unreachable(frame: bytes, packet: Packet) -> bytes:
    """Return the error for a datagram, which quotes only its headers, or the frame itself if it gets none."""
    quote, addresses = frame[packet.at : packet.transport + 8], packet.destination + packet.source
    size = 8 + len(quote)
    if len(quote) > QUOTE_MAX:
        return frame
    if packet.version == 4:
        start = pack("!BxHxxxxBB", 0x45, 20 + size, 64, ICMP)
        header, kind, pseudo = start + checksum_of(start + addresses).to_bytes(2) + addresses, b"\3\3", b""
    else:
        header, kind = pack("!IHBB", 6 << 28, size, ICMP6, 64) + addresses, b"\1\4"
        pseudo = addresses + pack("!II", size, ICMP6)
    icmp = kind + checksum_of(pseudo + kind + quote).to_bytes(2) + bytes(4)
    return frame[6:12] + frame[:6] + frame[12 : packet.at] + header + icmp + quote
