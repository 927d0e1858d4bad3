"""Defines the prefixes from which l3 flows take the source address of their tunnel (bpf/dsr/encap.h).

Network cards choose a receive queue by the outer addresses, so tunnels from a single address all end on one core.
"""

from collections.abc import Iterable
from functools import lru_cache
from ipaddress import IPv4Network, IPv6Network, ip_network

ADDRESSES_MIN, ADDRESSES_MAX = 4, 256
"""More addresses would spread no better, and a node trusts tunnel packets from all of them."""


def read_prefix(text: str) -> IPv4Network | IPv6Network:
    """Validate one prefix. Raises ValueError."""
    rule = (
        f'write a prefix of {ADDRESSES_MIN} to {ADDRESSES_MAX} unused addresses, such as "10.9.1.0/24" or "fd09::/120"'
    )
    try:
        prefix = ip_network(text)
    except ValueError:
        raise ValueError(rule) from None
    first = prefix.network_address
    is_ipv4_like = int(first) >> 32 == 0xFFFF  # The maps store IPv4 addresses in this form.
    if first.is_multicast or first.is_loopback or first.is_link_local or first.is_unspecified or is_ipv4_like:
        raise ValueError(rule)
    if not ADDRESSES_MIN <= prefix.num_addresses <= ADDRESSES_MAX or "%" in text:
        raise ValueError(rule)
    return prefix


def read_prefixes(value: str | Iterable[str]) -> tuple[str, ...]:
    """Validate the value of `forwarding.tunnel_source`, and return it in its usual spelling. Raises ValueError."""
    prefixes = [read_prefix(text) for text in ([value] if isinstance(value, str) else value)]
    if len({prefix.version for prefix in prefixes}) < len(prefixes):
        raise ValueError("write at most one prefix for each IP version")
    return tuple(map(str, prefixes))


@lru_cache(maxsize=8)
def sources_in(prefixes: tuple[str, ...], version: int) -> tuple[str, ...]:
    """Return the source addresses of one IP version in ascending order.

    The first and the last address of a prefix are left out, because routers drop packets from a broadcast address.
    """
    networks = (network for network in map(ip_network, prefixes) if network.version == version)
    return tuple(str(address) for network in networks for address in list(network)[1:-1])
