"""Builds the few kinds of frames that gale sends, and splits frames into headers for `gale-ctl explain`."""

import ipaddress
import socket
import struct

from gale.dataplane.encoding.address import plain
from gale.types import Header, PacketQuery

ETHERNET = struct.Struct("!6s6sH")
IPV4 = struct.Struct("!BBHHHBBH4s4s")
IPV6 = struct.Struct("!IHBB16s16s")
TCP = struct.Struct("!HHIIBBHHH")
UDP = struct.Struct("!HHHH")
ICMP = struct.Struct("!BB")
VLAN = struct.Struct("!HH")
ARP = struct.Struct("!HHBBH6s4s6s4s")

TYPE_IPV4, TYPE_IPV6, TYPE_VLAN, TYPE_QINQ = 0x0800, 0x86DD, 0x8100, 0x88A8
TYPE_ARP, BROADCAST = 0x0806, b"\xff" * 6
PROTOCOL_IPIP, PROTOCOL_TCP, PROTOCOL_UDP, PROTOCOL_IPV6 = 4, 6, 17, 41
SYN, ACK = 0x02, 0x10
DONT_FRAGMENT, MORE_FRAGMENTS = 0x4000, 0x2000
TTL = 64
_CHECKSUM_AT = {PROTOCOL_TCP: 16, PROTOCOL_UDP: 6, socket.IPPROTO_ICMPV6: 2}
_IPV4_BYTES = 4
_ARP_REQUEST, _ARP_REPLY = 1, 2
_SOLICITATION, _ADVERTISEMENT, _OVERRIDE = 135, 136, 0x20000000  # RFC 4861
_ECHO_REQUEST, _ECHO_REQUEST6 = 8, 128
_ECHO_DATA = b"gale link check."  # The packet path expects 16 bytes.
_SOURCE_MAC, _TARGET_MAC = b"\x01\x01", b"\x02\x01"
_NONCE = b"\x0e\x01"  # RFC 7527
_SIGNATURE = b"\x02gale\x01"
"""Load balancers recognise each other's probes and announcements by this (bpf/failover/floating.h). It is set in fields
that other machines ignore.
"""
_TYPE_LOOPBACK, _LOOPBACK_GROUP, _LOOPBACK_REPLY = 0x9000, b"\xcf" + bytes(5), b"\0\0\1\0"
_FRAME_MIN = 60
_ALL_NODES = ipaddress.ip_address("ff02::1").packed
_SOLICITED_NODE = ipaddress.ip_address("ff02::1:ff00:0").packed[:13]
FLAGS = ("FIN", "SYN", "RST", "PSH", "ACK", "URG", "ECE", "CWR")


def build(question: PacketQuery, macs: bytes = bytes(12)) -> bytes:
    """Build the packet that an operator asks about, without data. `macs` are the destination and source addresses."""
    source, destination = (ipaddress.ip_address(text).packed for text in (question.source, question.destination))
    ports = (question.source_port, question.destination_port)
    if question.protocol == "udp":
        return frame(macs, source, destination, PROTOCOL_UDP, UDP.pack(*ports, UDP.size, 0))
    flags, acknowledged = (SYN, 0) if question.opening else (ACK, 1)
    return frame(macs, source, destination, PROTOCOL_TCP, segment(ports, 1, acknowledged, flags))


def segment(ports: tuple[int, int], sequence: int, acknowledged: int, flags: int, options: bytes = b"") -> bytes:
    """Build a TCP header without data. `frame` fills in the checksum. The numbers wrap around."""
    numbers = sequence % (1 << 32), acknowledged % (1 << 32)
    return TCP.pack(*ports, *numbers, (TCP.size + len(options)) // 4 << 4, flags, 0xFFFF, 0, 0) + options


def frame(head: bytes, source: bytes, destination: bytes, protocol: int, payload: bytes) -> bytes:
    """Build a frame around TCP, UDP or ICMPv6, with its checksums. `head` has the MAC addresses and VLAN tags."""
    return ip_frame(head, source, destination, protocol, with_checksum(source, destination, protocol, payload))


def with_checksum(source: bytes, destination: bytes, protocol: int, payload: bytes) -> bytes:
    """Fill in the checksum of TCP, UDP or ICMPv6."""
    offset = _CHECKSUM_AT[protocol]
    transport_checksum = checksum(source + destination + (protocol << 16 | len(payload)).to_bytes(4) + payload)
    return payload[:offset] + transport_checksum.to_bytes(2) + payload[offset + 2 :]


def ip_frame(head: bytes, source: bytes, destination: bytes, protocol: int, payload: bytes) -> bytes:
    if len(source) > _IPV4_BYTES:
        header = IPV6.pack(6 << 28, len(payload), protocol, TTL, source, destination)
        return head + struct.pack("!H", TYPE_IPV6) + header + payload
    header = IPV4.pack(0x45, 0, IPV4.size + len(payload), 0, DONT_FRAGMENT, TTL, protocol, 0, source, destination)
    return b"".join((head, TYPE_IPV4.to_bytes(2), header[:10], checksum(header).to_bytes(2), header[12:], payload))


def announcements(mac: bytes, address: str) -> tuple[bytes, ...]:
    """Build the frames that tell all neighbours that an address is at this MAC address.

    For IPv4 there is a gratuitous ARP request and a reply, because some neighbours only accept one of the two.
    """
    own = ipaddress.ip_address(address).packed
    if len(own) == _IPV4_BYTES:
        return tuple(_arp(mac, operation, own, own) for operation in (_ARP_REQUEST, _ARP_REPLY))
    return (_discovery(mac, _ADVERTISEMENT, _OVERRIDE, own, (own, _ALL_NODES), _TARGET_MAC + mac),)


def probe(mac: bytes, address: str) -> tuple[bytes, ...]:
    """Build the frame that asks who has an address, without claiming one for the sender (RFC 5227, RFC 4862)."""
    wanted = ipaddress.ip_address(address).packed
    if len(wanted) == _IPV4_BYTES:
        return (_arp(mac, _ARP_REQUEST, bytes(_IPV4_BYTES), wanted),)
    return (_discovery(mac, _SOLICITATION, 0, wanted, (bytes(16), solicited_node(address)), _NONCE + _SIGNATURE),)


def solicitation(mac: bytes, neighbour_mac: bytes, source: str, neighbour: str) -> bytes:
    """Build an ARP request or a neighbour solicitation. It is unicast unless `neighbour_mac` is empty."""
    wanted = plain(neighbour)
    if len(wanted) == _IPV4_BYTES:
        request = _arp(mac, _ARP_REQUEST, plain(source), wanted)
    else:
        ends = plain(source), wanted if neighbour_mac else solicited_node(neighbour)
        request = _discovery(mac, _SOLICITATION, 0, wanted, ends, _SOURCE_MAC + mac)
    return neighbour_mac + request[len(neighbour_mac) :]


def stand_in_source(mac: bytes, version: int) -> str:
    """Return the source for the solicitations of an interface that has no address.

    For IPv6 this is the link-local address that belongs to the MAC address (RFC 4291). The unspecified address would
    make a neighbour that is just starting give up its own as a duplicate.
    """
    link_local = b"\xfe\x80" + bytes(6) + bytes([mac[0] ^ 2]) + mac[1:3] + b"\xff\xfe" + mac[3:]
    return str(ipaddress.ip_address(link_local if version == 6 else bytes(_IPV4_BYTES)))


def ping(mac: bytes, neighbour_mac: bytes, source: str, neighbour: str, echo: bytes) -> bytes:
    """Build an ICMP echo request. `echo` has the four bytes of its identifier and its sequence number."""
    head, ends, body = neighbour_mac + mac, (plain(source), plain(neighbour)), echo + _ECHO_DATA
    if ":" in neighbour:
        return frame(head, *ends, socket.IPPROTO_ICMPV6, ICMP.pack(_ECHO_REQUEST6, 0) + bytes(2) + body)
    kind = ICMP.pack(_ECHO_REQUEST, 0)
    return ip_frame(head, *ends, socket.IPPROTO_ICMP, kind + checksum(kind + body).to_bytes(2) + body)


def keepalive(mac: bytes) -> bytes:
    """Build a reply of Ethernet's loopback protocol, sent to its group. Switches learn from it, and nobody answers."""
    return (ETHERNET.pack(_LOOPBACK_GROUP, mac, _TYPE_LOOPBACK) + _LOOPBACK_REPLY).ljust(_FRAME_MIN, b"\0")


def solicited_node(address: str) -> bytes:
    """Return the multicast group to which solicitations for this IPv6 address are sent."""
    return _SOLICITED_NODE + plain(address)[len(_SOLICITED_NODE) :]


def _arp(mac: bytes, operation: int, sender: bytes, target: bytes) -> bytes:
    target_mac = BROADCAST if operation == _ARP_REPLY else _SIGNATURE
    packet = ARP.pack(1, TYPE_IPV4, len(mac), len(sender), operation, mac, sender, target_mac, target)
    return ETHERNET.pack(BROADCAST, mac, TYPE_ARP) + packet


def _discovery(
    mac: bytes, kind: int, flags: int, target: bytes, ends: tuple[bytes, bytes], option: bytes = b""
) -> bytes:
    """Build a neighbour discovery message to a multicast group. `ends` are its source and destination addresses."""
    source, group = ends
    message = struct.pack("!BBHI16s", kind, 0, 0, flags, target) + option
    icmp_checksum = checksum(source + group + struct.pack("!II", len(message), socket.IPPROTO_ICMPV6) + message)
    header = IPV6.pack(6 << 28, len(message), socket.IPPROTO_ICMPV6, 255, source, group)
    packet = header + message[:2] + struct.pack("!H", icmp_checksum) + message[4:]
    return ETHERNET.pack(b"\x33\x33" + group[-4:], mac, TYPE_IPV6) + packet


def dissect(frame: bytes) -> tuple[Header, ...]:
    """Return the headers of a frame, the outermost first, up to the first one that is unknown or truncated."""
    headers: list[Header] = []
    try:
        destination, sender, kind = ETHERNET.unpack_from(frame)
        headers.append(Header("ethernet", {"source": sender.hex(":"), "destination": destination.hex(":")}))
        offset = ETHERNET.size
        while kind in (TYPE_VLAN, TYPE_QINQ):
            tag, inner = VLAN.unpack_from(frame, offset)
            headers.append(Header("vlan", {"id": str(tag & 0xFFF), "type": f"{kind:#06x}"}))
            kind, offset = inner, offset + VLAN.size
        _network(frame, offset, kind, headers)
    except struct.error:
        pass  # The frame ends here.
    return tuple(headers)


def _network(frame: bytes, offset: int, kind: int, headers: list[Header]) -> None:
    """Append the IP header at this offset to `headers`, and then the headers inside it."""
    is_later_fragment = False
    if kind == TYPE_IPV4:
        length, _, _, _, fragment, ttl, protocol, _, source, destination = IPV4.unpack_from(frame, offset)
        fields = {"source": socket.inet_ntoa(source), "destination": socket.inet_ntoa(destination), "ttl": str(ttl)}
        is_later_fragment, has_more_fragments = bool(fragment & 0x1FFF), bool(fragment & MORE_FRAGMENTS)
        if is_later_fragment or has_more_fragments:
            fields["fragment"] = f"{8 * (fragment & 0x1FFF)}{'+' if has_more_fragments else ''}"
        headers.append(Header("ipv4", fields))
        offset += 4 * (length & 0xF)
    elif kind == TYPE_IPV6:
        _, _, protocol, ttl, *addresses = IPV6.unpack_from(frame, offset)
        source, destination = (socket.inet_ntop(socket.AF_INET6, address) for address in addresses)
        headers.append(Header("ipv6", {"source": source, "destination": destination, "hop_limit": str(ttl)}))
        offset += IPV6.size
    else:
        return
    if protocol in (PROTOCOL_IPIP, PROTOCOL_IPV6):
        _network(frame, offset, TYPE_IPV4 if protocol == PROTOCOL_IPIP else TYPE_IPV6, headers)
    elif not is_later_fragment:
        _transport(frame, offset, protocol, headers)


def _transport(frame: bytes, offset: int, protocol: int, headers: list[Header]) -> None:
    if protocol == PROTOCOL_TCP:
        source, destination, _, _, _, bits, *_ = TCP.unpack_from(frame, offset)
        flags = " ".join(name for bit, name in enumerate(FLAGS) if bits >> bit & 1)
        headers.append(
            Header("tcp", {"source_port": str(source), "destination_port": str(destination), "flags": flags})
        )
    elif protocol == PROTOCOL_UDP:
        source, destination, *_ = UDP.unpack_from(frame, offset)
        headers.append(Header("udp", {"source_port": str(source), "destination_port": str(destination)}))
    elif protocol in (socket.IPPROTO_ICMP, socket.IPPROTO_ICMPV6):
        kind, code = ICMP.unpack_from(frame, offset)
        name = "icmp" if protocol == socket.IPPROTO_ICMP else "icmpv6"
        headers.append(Header(name, {"type": str(kind), "code": str(code)}))


def checksum(data: bytes) -> int:
    """Compute the internet checksum (RFC 1071)."""
    # 0x10000 leaves the remainder 1, so the whole number leaves the same remainder as the sum of its 16-bit words.
    return 0xFFFF - (int.from_bytes(data) << len(data) % 2 * 8) % 0xFFFF
