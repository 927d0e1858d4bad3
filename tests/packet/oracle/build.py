"""Build the frames that the packet path should send: bridged (l2), tunnelled (l3) and translated (l4) ones.

ICMP errors are translated together with the packet that they quote. Any padding after a packet is kept.
"""

from struct import Struct

from tests.packet.oracle.checksum import checksum_of, number, updated_checksum, updated_udp_checksum
from tests.packet.oracle.parse import LATER, TCP, Packet
from tests.packet.oracle.world import Hop

_OUTER4 = Struct("!BBHHHBBH4s4s")
_OUTER6 = Struct("!IHBB16s16s")
_PORTS = Struct("!HH")
_WORD = Struct("!H")

_DONT_FRAGMENT = 0x4000
_TUNNEL_TTL = 64
_ENCAPSULATED = {4: 4, 6: 41}
"""These are the protocol numbers for IPv4 and IPv6 inside another packet (RFC 2003, RFC 2473)."""


def bridged(frame: bytes, packet: Packet, hop: Hop) -> bytes:
    """Return a frame as l2 forwards it, with only its MAC addresses and VLAN tags changed."""
    return hop.macs + hop.tags + frame[packet.at - 2 :]


def flow_label(flow: int) -> int:
    """Return the outer IPv6 flow label for a flow's hash. It is never zero (RFC 6437, 6438)."""
    return (flow & 0xFFFFFFFF) // (1 << 12) or 1


def tunnelled(
    frame: bytes, packet: Packet, hop: Hop, version: int, source: bytes, destination: bytes, flow: int
) -> bytes:
    """Return a frame as l3 forwards it, inside an outer header of this IP version.

    The inner TTL is decremented unless it is 1. The outer header copies the traffic class and the ECN bits (RFC 6040).
    """
    inner = bytearray(frame[packet.at :])
    if packet.version == 4:
        traffic_class = inner[1]
        if inner[8] > 1:
            inner[8] -= 1
            _WORD.pack_into(inner, 10, updated_checksum(inner[10] << 8 | inner[11], -0x100))
    else:
        traffic_class = (inner[0] & 15) << 4 | inner[1] >> 4
        inner[7] = max(inner[7] - 1, 1)
    protocol = _ENCAPSULATED[packet.version]
    if version == 4:
        fields = [0x45, traffic_class, packet.length + 20, 0, _DONT_FRAGMENT, _TUNNEL_TTL, protocol, 0]
        fields[7] = checksum_of(_OUTER4.pack(*fields, source, destination))
        return hop.macs + hop.tags + b"\x08\x00" + _OUTER4.pack(*fields, source, destination) + inner
    first = 6 << 28 | traffic_class << 20 | flow_label(flow)
    outer = _OUTER6.pack(first, packet.length, protocol, _TUNNEL_TTL, source, destination)
    return hop.macs + hop.tags + b"\x86\xdd" + outer + inner


def translated(
    frame: bytes,
    packet: Packet,
    macs: bytes,
    tags: bytes,
    source: bytes,
    destination: bytes,
    source_port: int,
    destination_port: int,
) -> bytes:
    """Return a frame with new addresses and ports, and a decremented TTL. A non-first fragment has no ports to
    change."""
    out = bytearray(macs + tags + frame[packet.at - 2 :])
    at = 14 + len(tags)
    change = number(source) + number(destination) - number(packet.source) - number(packet.destination)
    _readdress(out, at, packet.version, source, destination, change)
    if packet.fragment == LATER:
        return bytes(out)
    at += packet.transport - packet.at
    change += source_port + destination_port - packet.source_port - packet.destination_port
    _PORTS.pack_into(out, at, source_port, destination_port)
    _update_transport_checksum(out, at, packet.protocol, change)
    return bytes(out)


def forwarded_to_holder(frame: bytes, packet: Packet, macs: bytes) -> bytes:
    """Return a frame as it is forwarded to the holder of its floating address, with a decremented TTL.

    If the result stays within 1280 bytes, a trailer carries the MAC address that the frame came from.
    """
    out = bytearray(macs + frame[12:])
    _readdress(out, packet.at, packet.version, packet.source, packet.destination, 0)
    trailer = frame[6:12] + b"ga"
    return bytes(out[: packet.end] + trailer if packet.length + len(trailer) <= 1280 else out)


def numbered(out: bytes, frame: bytes, packet: Packet, number: bytes) -> bytes:
    """Return an outgoing fragment with a new fragment ID (RFC 6864).

    The field is located from the end of the frame, because the number of VLAN tags may have changed.
    """
    at = len(out) - len(frame) + packet.identity_at
    changed = bytearray(out[:at] + number + out[at + len(number) :])
    if packet.version == 4:
        check = at + 6
        change = int.from_bytes(number, "big") - int.from_bytes(out[at : at + 2], "big")
        _WORD.pack_into(changed, check, updated_checksum(out[check] << 8 | out[check + 1], change))
    return bytes(changed)


def error_translated(
    frame: bytes,
    packet: Packet,
    inner: Packet,
    macs: bytes,
    tags: bytes,
    outer_addresses: tuple[bytes, bytes],
    inner_addresses: tuple[bytes, bytes],
    inner_ports: tuple[int, int],
) -> bytes:
    """Return an ICMP error with both its own header and the quoted packet translated.

    The quoted packet keeps its TTL. Its transport checksum is updated if the quote includes it.
    """
    out = bytearray(macs + tags + frame[packet.at - 2 :])
    shift = 14 + len(tags) - packet.at
    change = sum(map(number, outer_addresses)) - number(packet.source) - number(packet.destination)
    _readdress(out, packet.at + shift, packet.version, *outer_addresses, change)

    inside = sum(map(number, inner_addresses)) - number(inner.source) - number(inner.destination)
    at = inner.at + shift
    source, destination = inner_addresses
    if inner.version == 4:
        out[at + 12 : at + 20] = source + destination
        _WORD.pack_into(out, at + 10, updated_checksum(out[at + 10] << 8 | out[at + 11], inside))
    else:
        out[at + 8 : at + 40] = source + destination
    at = inner.transport + shift
    inside += sum(inner_ports) - inner.source_port - inner.destination_port
    _PORTS.pack_into(out, at, *inner_ports)
    if inner.protocol != TCP or inner.transport + 18 <= packet.end:
        _update_transport_checksum(out, at, inner.protocol, inside)

    begin, end = packet.transport, packet.end
    body = number(bytes(out[begin + 8 + shift : end + shift])) - number(frame[begin + 8 : end])
    if packet.version == 6:
        body += change  # ICMPv6 has a pseudo header, and ICMP has none.
    at = begin + shift
    _WORD.pack_into(out, at + 2, updated_checksum(out[at + 2] << 8 | out[at + 3], body))
    return bytes(out)


def _readdress(out: bytearray, at: int, version: int, source: bytes, destination: bytes, change: int) -> None:
    """Write new addresses into an IP header, and decrement its TTL."""
    if version == 4:
        out[at + 8] -= 1
        out[at + 12 : at + 20] = source + destination
        _WORD.pack_into(out, at + 10, updated_checksum(out[at + 10] << 8 | out[at + 11], change - 0x100))
    else:
        out[at + 7] -= 1
        out[at + 8 : at + 40] = source + destination


def _update_transport_checksum(out: bytearray, at: int, protocol: int, change: int) -> None:
    if protocol == TCP:
        _WORD.pack_into(out, at + 16, updated_checksum(out[at + 16] << 8 | out[at + 17], change))
    else:
        _WORD.pack_into(out, at + 6, updated_udp_checksum(out[at + 6] << 8 | out[at + 7], change))


def check_too_big_error(frame: bytes, packet: Packet, out: bytes, mtu: int) -> str:
    """Check the ICMP error for an oversized packet (RFC 792, 1191, 4443), and return what is wrong with it, or "".

    The program may quote as much of the packet as it likes, within the limits of the RFCs.
    """
    at = packet.at
    if out[:6] != frame[6:12] or out[6:12] != frame[:6] or out[12:at] != frame[12:at]:
        return "the error does not go back to where the packet came from"
    header = 20 if packet.version == 4 else 40
    if len(out) < at + header + 8:
        return "the error is too short for its headers"
    length, body = len(out) - at, out[at + header :]
    if packet.version == 4:
        first, _, total, _, fragment, ttl, protocol, _, source, destination = _OUTER4.unpack_from(out, at)
        ip_is_valid = first == 0x45 and total == length <= 576 and not fragment & 0x3FFF and ttl > 1 and protocol == 1
        ip_is_valid = ip_is_valid and checksum_of(out[at : at + 20]) == 0
        icmp_is_valid = body[0:2] == b"\3\4" and body[4:8] == mtu.to_bytes(4, "big") and checksum_of(body) == 0
    else:
        first, payload, protocol, ttl, source, destination = _OUTER6.unpack_from(out, at)
        ip_is_valid = first >> 28 == 6 and payload + 40 == length <= 1280 and protocol == 58 and ttl > 1
        pseudo = source + destination + len(body).to_bytes(4, "big") + b"\0\0\0\x3a"
        icmp_is_valid = body[0:2] == b"\2\0" and body[4:8] == mtu.to_bytes(4, "big") and checksum_of(pseudo + body) == 0
    quote = body[8:]
    if not ip_is_valid:
        return "the error's IP header is wrong"
    if source != packet.destination or destination != packet.source:
        return "the error's addresses are not the reverse of the packet's"
    if not icmp_is_valid:
        return f"the error's ICMP header is wrong, or does not report the MTU {mtu}"
    if len(quote) < packet.transport - at + 8 or quote != frame[at : at + len(quote)]:
        return "the error does not quote the packet"
    return ""
