"""Converts IP addresses to and from their form in the maps: 16 bytes, with IPv4 as ::ffff:a.b.c.d (bpf/address.h)."""

from functools import lru_cache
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
