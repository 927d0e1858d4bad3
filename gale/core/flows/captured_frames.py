"""Trims captured Ethernet frames, describes them in one line, and writes them as pcapng.

A captured frame may be only the beginning of the real one, and may be malformed in any way.
"""

import struct
from contextlib import suppress
from ipaddress import ip_address

_ETHERNET, _TAGS, _IPV4, _IPV6 = 14, (b"\x81\x00", b"\x88\xa8"), b"\x08\x00", b"\x86\xdd"
_TCP, _UDP, _TUNNELS, _ICMP = 6, 17, (4, 41), (1, 58)
_ARP_SIZE = 28


def _network(frame: bytes) -> tuple[bytes, int]:
    """Return the EtherType after any VLAN tags, and the offset of the header that it announces."""
    offset = _ETHERNET
    while frame[offset - 2 : offset] in _TAGS:
        offset += 4
    return frame[offset - 2 : offset], offset


def without_padding(frame: bytes, length: int) -> tuple[bytes, int]:
    """Remove whatever follows the IP packet from a frame that has this length, and return both again."""
    kind, at = _network(frame)
    size = int.from_bytes(frame[at + 2 : at + 4] if kind == _IPV4 else frame[at + 4 : at + 6])
    if kind in (_IPV4, _IPV6) and size:  # A merged packet above 64 KiB has no size.
        length = min(length, at + size + (40 if kind == _IPV6 else 0))
    return frame[:length], length


def headers_only(frame: bytes, transport: int) -> bytes:
    """Remove a frame's payload. Its transport header begins at the offset `transport`, unless that is 0."""
    kind, at = _network(frame)
    if kind not in (_IPV4, _IPV6):
        return frame[: at + _ARP_SIZE]
    if not transport:
        return frame[: at + (20 if kind == _IPV4 else 40)]
    is_tcp = frame[at + (9 if kind == _IPV4 else 6) :][:1] == bytes([_TCP])
    return frame[: transport + (4 * (int.from_bytes(frame[transport + 12 :][:1]) >> 4) if is_tcp else 8)]


def describe(frame: bytes) -> str:
    """Return a frame's addresses, ports and TCP numbers, much as tcpdump prints them."""
    kind, at = _network(frame)
    if kind in (_IPV4, _IPV6):
        with suppress(struct.error, IndexError):
            return _describe_ip(frame[at:])
    name = {_IPV4: "truncated IPv4", _IPV6: "truncated IPv6", b"\x08\x06": "arp"}.get(kind, f"type {kind.hex()}")
    return f"{frame[6:12].hex(':')} > {frame[:6].hex(':')} {name}"


def _describe_ip(packet: bytes) -> str:
    if packet[0] >> 4 == 6:
        size, protocol, source, destination = struct.unpack_from("!4xHBx16s16s", packet)
        rest, is_later_fragment = packet[40:], False
    else:
        total, fragment, protocol, source, destination = struct.unpack_from("!2xH2xHxB2x4s4s", packet)
        header = max(20, 4 * (packet[0] & 15))
        size, rest, is_later_fragment = total - header, packet[header:], bool(fragment & 0x1FFF)
    ends = [ip_address(source), ip_address(destination)]
    hosts = f"{ends[0]} > {ends[1]}"
    if is_later_fragment or (protocol == 44 and ends[0].version == 6):
        return f"{hosts} fragment"
    with suppress(struct.error, IndexError):
        if protocol in _TUNNELS:
            return f"{hosts} tunnel: {_describe_ip(rest)}"
        if protocol in _ICMP:
            return f"{hosts} icmp type {rest[0]} code {rest[1]}"
        ports = " > ".join(
            f"[{end}]:{port}" if end.version == 6 else f"{end}:{port}"
            for end, port in zip(ends, struct.unpack_from("!2H", rest), strict=True)
        )
        if protocol == _UDP:
            return f"{ports} udp length {max(0, size - 8)}"
        if protocol == _TCP:
            sequence, acknowledged, offset, bits = struct.unpack_from("!4x2I2B", rest)
            flags = "".join(name for bit, name in enumerate("FSRP.UEW") if bits >> bit & 1)
            numbers = f"seq {sequence} ack {acknowledged}" if "." in flags else f"seq {sequence}"
            return f"{ports} tcp [{flags}] {numbers} length {max(0, size - 4 * (offset >> 4))}"
    return f"{hosts} protocol {protocol}"


def _block(kind: int, body: bytes, options: dict[int, bytes]) -> bytes:
    """Return a block of pcapng, with options by their code."""

    def padded(data: bytes) -> bytes:
        return data + bytes(-len(data) % 4)

    listed = (struct.pack("<2H", code, len(value)) + padded(value) for code, value in options.items())
    content = padded(body) + b"".join(listed) + bytes(4)
    size = struct.pack("<I", len(content) + 12)
    return struct.pack("<I", kind) + size + content + size


def pcapng_header() -> bytes:
    """Return the start of a file. It has a single Ethernet interface, whose times are in nanoseconds."""
    section = _block(0x0A0D0D0A, struct.pack("<I2Hq", 0x1A2B3C4D, 1, 0, -1), {4: b"gale-ctl capture"})
    return section + _block(1, struct.pack("<2HI", 1, 0, 1 << 18), {2: b"gale", 9: b"\x09"})


def pcapng_packet(time_ns: int, frame: bytes, length: int, is_sent: bool, comment: str) -> bytes:
    """Return the block for a frame. Its direction is outbound if gale has sent it, and otherwise inbound."""
    body = struct.pack("<5I", 0, *divmod(time_ns, 1 << 32), len(frame), length) + frame
    return _block(6, body, {1: comment.encode(), 2: struct.pack("<I", 2 if is_sent else 1)})
