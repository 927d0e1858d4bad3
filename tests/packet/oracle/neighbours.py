"""Model the replies to ARP (RFC 826) and neighbour discovery (RFC 4861) for floating addresses."""

from ipaddress import IPv6Address

from tests.packet.oracle.checksum import checksum_of
from tests.packet.oracle.floating import Floating
from tests.packet.oracle.parse import ICMP6, IPV6, TAGS, TAGS_MAX

ARP = bytes.fromhex("0806 0001 0800 06 04")
"""This is the EtherType of ARP, followed by the fixed start of a packet for IPv4 over Ethernet."""
REQUEST, REPLY = b"\0\1", b"\0\2"
SOLICITATION, ADVERTISEMENT = 135, 136

_SOLICITED, _OVERRIDE = 0x40, 0x20
_ALL_NODES, _ALL_NODES_MAC = IPv6Address("ff02::1").packed, bytes.fromhex("333300000001")


def answer(
    frame: bytes, floating: Floating, public: bool, own_mac: bytes, has_macvlans: bool
) -> tuple[str, bytes] | None:
    """Return the verdict and the outgoing frame, or None if the frame is not about a floating address."""
    at = 12
    while int.from_bytes(frame[at : at + 2]) in TAGS and at < 12 + 4 * TAGS_MAX:
        at += 4
    between, message = frame[12 : at + 2], frame[at + 2 :]
    if frame.startswith(ARP, at) and len(message) >= 28:
        asker, asker_address, asked = message[8:14], message[14:18], message[24:28]
        if message[6:8] != REQUEST:
            floating.claimed = True
            return None
        if floating.on_link(asker_address, True) or floating.on_link(asker_address, False):
            floating.claimed = True
            return ("address_claimed", frame) if frame[:6] == own_mac or not has_macvlans else None
        reply = message[:6] + REPLY + own_mac + asked + asker + asker_address + message[28:]
    elif int.from_bytes(between[-2:]) == IPV6 and len(message) >= 64 and message[6:8] == bytes((ICMP6, 255)):
        if message[40] != SOLICITATION:
            floating.claimed = True
            return None
        asker_address, asked = message[8:24], message[48:64]
        asker = frame[6:12] if any(asker_address) else _ALL_NODES_MAC
        reply = _advertisement(asked, asker_address, own_mac)
    else:
        return None
    address = floating.on_link(asked, public)
    if address is None:
        return None
    return ("address_answered", asker + own_mac + between + reply) if address.held else ("not_held", frame)


def _advertisement(target: bytes, asker: bytes, own_mac: bytes) -> bytes:
    """Build a neighbour advertisement. It goes to all nodes if the request was duplicate address detection."""
    to, flags = (asker, _SOLICITED | _OVERRIDE) if any(asker) else (_ALL_NODES, _OVERRIDE)
    kind, rest = bytes((ADVERTISEMENT, 0)), bytes((flags, 0, 0, 0)) + target + b"\2\1" + own_mac
    length = 4 + len(rest)
    check = checksum_of(target + to + bytes((0, length, 0, ICMP6)) + kind + rest)
    return bytes((0x60, 0, 0, 0, 0, length, ICMP6, 255)) + target + to + kind + check.to_bytes(2) + rest
