"""Finds out where this machine is in its networks, and whether an address is free."""

import socket
from collections.abc import Sequence
from contextlib import suppress
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, ip_network
from itertools import combinations

from gale.cli.setup.probing import find_owner
from gale.errors import ConfigError, GaleError, HostError
from gale.linux.netlink import dumps

PROBES = 2
_INTERNAL = tuple(map(IPv4Network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10")))
_CONTAINER_BRIDGES = ("docker", "br-", "podman", "cni", "virbr", "lxcbr", "lxdbr", "incusbr")


def own_addresses() -> list[tuple[str, IPv4Interface]]:
    """Return each IPv4 address of this machine with the name of its interface, except those of the loopback one."""
    links = dumps.interfaces()
    return [
        (links[entry.interface].name, IPv4Interface(f"{entry.address}/{entry.prefix}"))
        for entry in dumps.addresses()
        if entry.version == 4 and entry.interface in links and links[entry.interface].name != "lo"
    ]


def is_further_address(address: str) -> bool:
    """Return whether this machine has an address after its own on that interface or network, as keepalived adds it."""
    return any(
        str(own.ip) == address and (name == first_name or own.ip in first.network)
        for (first_name, first), (name, own) in combinations(own_addresses(), 2)
    )


def place_of(address: str, interface: str | None, option: str) -> tuple[str, str]:
    """Return the interface whose network has an address, and this machine's own address on it. Raises ConfigError.

    If the operator has named an `interface` with `option`, its network need not have the address.
    """
    present = own_addresses()
    if is_further_address(address):
        present = [(name, own) for name, own in present if str(own.ip) != address]
    candidates = [(name, own) for name, own in present if interface in (None, name)]
    in_network = [(name, own) for name, own in candidates if IPv4Address(address) in own.network]
    for _, own in in_network:
        if own.network.prefixlen < 31 and IPv4Address(address) in (own.network[0], own.network[-1]):
            raise ConfigError(f"{address} is the first or last address of {own.network}, which no machine can have")
    names = sorted({name for name, _ in in_network})
    if len(names) > 1:
        raise ConfigError(f"{address} is in the network of {' and '.join(names)}: choose one with {option}")
    if in_network or (interface and candidates):
        name, own = (in_network or candidates)[0]
        return name, str(own.ip)
    has = ", ".join(f"{own} on {name}" for name, own in present) or "no IPv4 address"
    if interface:
        raise ConfigError(f"{option} {interface}: no such interface has an IPv4 address; this machine has {has}")
    raise ConfigError(f"{address} is in no network of this machine, which has {has}: check it, or give {option}")


def other_networks(interface: str) -> str:
    """Name the networks of the other interfaces in which nodes could be, or return an empty string."""
    return " and ".join(
        f"{own.network} on {name}"
        for name, own in own_addresses()
        if name != interface and not name.startswith(_CONTAINER_BRIDGES)
        if own.network.prefixlen < 32 and not own.is_link_local and not is_further_address(str(own.ip))
    )


def is_internal(address: str) -> bool:
    """Return whether an address is from a range that the internet cannot reach."""
    return any(IPv4Address(address) in network for network in _INTERNAL)


def place_towards(ip: str) -> tuple[str, str]:
    """Return the interface and the address from which this machine reaches another one. Raises GaleError."""
    with socket.socket(type=socket.SOCK_DGRAM) as route:
        try:
            route.connect((ip, 1))  # This sends nothing. The kernel only looks up the route.
        except OSError as error:
            raise HostError(f"{ip}: cannot be reached: {error.strerror}") from error
        source = route.getsockname()[0]
    for name, own in own_addresses():
        if str(own.ip) == source != ip:
            return name, source
    raise ConfigError(f"{ip} is this machine: give the address of another load balancer of the cluster")


def interface_to_routers(networks: Sequence[str], routed: Sequence[str], private: str) -> str:
    """Return the interface on which routers would deliver the `routed` addresses, or "" if that is unclear.

    It is the one in the public `networks` of another load balancer, or else the one with the route to those addresses.
    """
    names = {name for name, own in own_addresses() if any(own.ip in ip_network(network) for network in networks)}
    if not names - {private} and routed:
        with suppress(GaleError):
            names = {place_towards(routed[0])[0]}
    names.discard(private)
    return names.pop() if len(names) == 1 else ""


def require_unused(address: str, interface: str) -> None:
    """Raise HostError if an address is this machine's own, or if another machine answers ARP for it.

    gale would announce the address as its own, and so take it away from that machine.
    """
    if any(str(own.ip) == address for _, own in own_addresses()) and not is_further_address(address):
        raise HostError(f"{address} is this machine's own address: choose one that no machine has, so that it can move")
    if owner := find_owner([address], [interface], PROBES):
        remedy = "choose another, or run this on that machine if it is keepalived's master"
        raise HostError(f"{address} is in use by the machine with the MAC address {owner}: {remedy}")
