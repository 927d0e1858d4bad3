"""IP addresses as the maps store them: 16 bytes, with IPv4 as ::ffff:a.b.c.d (bpf/address.h)."""

from functools import lru_cache
from ipaddress import IPv6Address, ip_address

_MAPPED = bytes(10) + b"\xff\xff"


@lru_cache(maxsize=1 << 15)
def plain(address: str) -> bytes:
    """The address as in a packet: 4 or 16 bytes. Raises ValueError if it is none."""
    return ip_address(address).packed


def packed(address: str) -> bytes:
    """The address as in the maps: 16 bytes. Raises ValueError if it is none."""
    own = plain(address)
    return _MAPPED + own if len(own) == 4 else own


def unpacked(address: bytes) -> str:
    """The text of 16 bytes."""
    six = IPv6Address(address)
    return str(six.ipv4_mapped or six)


def is_ipv6(address: bytes) -> bool:
    """`address`: 16 bytes."""
    return not address.startswith(_MAPPED)


@lru_cache(maxsize=1 << 15)
def canonical(address: str) -> str:
    """The one text that stands for the address. Raises ValueError if it is none."""
    return unpacked(packed(address))


def version(address: str) -> int:
    """4 or 6."""
    return 4 if len(plain(address)) == 4 else 6
