"""Ranges of public addresses: "203.0.113.64/26", "203.0.113.10-203.0.113.20", or one address."""

from collections.abc import Iterable
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_interface
from itertools import pairwise

from gale.core.services.keys import service_address, string

RANGES_MAX = 16  # of one floating address
RANGED_MAX = 4_096  # addresses inside ranges that services have; RANGED of bpf/maps.h


def address_range(value: object) -> str:
    """In its shortest form. Raises ValueError."""
    text = string(value).replace(" ", "")
    try:
        first, last = bounds(text)
    except ValueError:
        raise ValueError('not a range; write e.g. "203.0.113.64/26" or "203.0.113.10-203.0.113.20"') from None
    if first.version != last.version or int(first) > int(last):
        raise ValueError("write the lower address first, and both in one IP version")
    ends = dict.fromkeys(service_address(str(end)) for end in (first, last))
    if "/" not in text:
        return "-".join(ends)
    written = ip_interface(text)
    if written.ip != first:
        raise ValueError(f'does not begin its network: write "{written.network}" or "{written.ip}-{last}"')
    return str(written.network)


@lru_cache(maxsize=1 << 14)
def bounds(text: str) -> tuple[IPv4Address | IPv6Address, IPv4Address | IPv6Address]:
    """The first and the last address."""
    if "/" in text:
        network = ip_interface(text).network
        return network[0], network[-1]
    first, dash, last = text.partition("-")
    return ip_address(first), ip_address(last if dash else first)


@lru_cache(maxsize=1 << 15)
def extent(text: str) -> tuple[int, int]:
    """The bounds as numbers, with all of IPv4 before IPv6."""
    first, last = (end.version << 128 | int(end) for end in bounds(text))
    return first, last


def overlap(ranges: Iterable[str]) -> tuple[str, str] | None:
    """Two ranges that share an address."""
    neighbours = pairwise(sorted(ranges, key=extent))
    return next(((one, other) for one, other in neighbours if extent(other)[0] <= extent(one)[1]), None)
