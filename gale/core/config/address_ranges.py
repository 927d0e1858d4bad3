"""Parses ranges of public addresses, such as "203.0.113.64/26", "203.0.113.10-203.0.113.20", or one address."""

from collections.abc import Iterable
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_interface
from itertools import pairwise

from gale.core.config.keys import service_address, string

RANGES_MAX = 16  # One floating address may have this many ranges.
RANGED_MAX = 4_096  # Services may use this many addresses inside ranges. It equals RANGED in bpf/maps.h.


def address_range(value: object) -> str:
    """Read a range, and return it in its shortest form. Raises ValueError."""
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
        raise ValueError(f'is not the first address of its network: write "{written.network}" or "{written.ip}-{last}"')
    return str(written.network)


@lru_cache(maxsize=1 << 14)
def bounds(text: str) -> tuple[IPv4Address | IPv6Address, IPv4Address | IPv6Address]:
    """Return the first and the last address of a range."""
    if "/" in text:
        network = ip_interface(text).network
        return network[0], network[-1]
    first, dash, last = text.partition("-")
    return ip_address(first), ip_address(last if dash else first)


@lru_cache(maxsize=1 << 15)
def extent(text: str) -> tuple[int, int]:
    """Return the bounds of a range as numbers, which sort all of IPv4 before IPv6."""
    first, last = (end.version << 128 | int(end) for end in bounds(text))
    return first, last


def overlap(ranges: Iterable[str]) -> tuple[str, str] | None:
    """Return two ranges that share an address, or None if there are none."""
    neighbours = pairwise(sorted(ranges, key=extent))
    return next(((lower, upper) for lower, upper in neighbours if extent(upper)[0] <= extent(lower)[1]), None)
