"""Converts IP addresses to and from their form in the maps: 16 bytes, with IPv4 as ::ffff:a.b.c.d (address.h)."""

from functools import lru_cache
from hashlib import blake2b
from ipaddress import IPv6Address, ip_address

_MAPPED = bytes(10) + b"\xff\xff"


@lru_cache(maxsize=1 << 15)
def plain(address: str) -> bytes:
    """Return the address as it is in a packet, in 4 or 16 bytes. Raises ValueError if the text is not an address."""
    return ip_address(address).packed


def packed(address: str) -> bytes:
    """Return the address as it is in the maps, in 16 bytes. Raises ValueError if the text is not an address."""
    raw = plain(address)
    return _MAPPED + raw if len(raw) == 4 else raw


def node_key(address: str) -> bytes:
    """Return the IPv4 address by which the packet path knows the node at this address, in 16 bytes.

    A node with only IPv6 gets a stand-in, which is the same on all load balancers. That is a multicast address, which
    no node can have, and no packet is ever sent to it. Two nodes may share one, because their numbers tell them apart.
    """
    raw = plain(address)
    if len(raw) == 16:
        hashed = blake2b(raw, digest_size=4).digest()
        raw = bytes([0xE0 | hashed[0] & 0xF]) + hashed[1:]
    return _MAPPED + raw


def is_stand_in(key: bytes) -> bool:
    """Tell whether a result of `node_key` stands for a node with only IPv6."""
    return key[12] >> 4 == 0xE


def unpacked(address: bytes) -> str:
    """Return the text for an address of 16 bytes."""
    parsed = IPv6Address(address)
    return str(parsed.ipv4_mapped or parsed)


def is_ipv6(address: bytes) -> bool:
    """Tell whether an address of 16 bytes is an IPv6 address, rather than a mapped IPv4 address."""
    return not address.startswith(_MAPPED)


@lru_cache(maxsize=1 << 15)
def canonical(address: str) -> str:
    """Return the standard spelling of an address. Raises ValueError if the text is not an address."""
    return unpacked(packed(address))


def version(address: str) -> int:
    """Return the IP version of an address, 4 or 6."""
    return 4 if len(plain(address)) == 4 else 6
