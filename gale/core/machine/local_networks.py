"""Decides which interfaces lead to this machine's containers and guests, and chooses aliases for published ports."""

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from ipaddress import IPv4Network, IPv6Network, ip_address

ALIASES: Mapping[int, IPv4Network | IPv6Network] = {
    4: IPv4Network("169.254.192.0/19"),
    6: IPv6Network("fd67:616c:65::/115"),
}
"""A server behind a published port sees gale's SNAT addresses as these (bpf/hairpin/published_ports.c)."""

_GUEST_PORTS = frozenset({"veth", "tun", "netkit", "dummy"})
_TUNNELS = frozenset({"tun", "wireguard", "ppp", "xfrm", "vti", "gre", "ovpn", "ovpn-dco"})


@dataclass(frozen=True, slots=True)
class Link:
    """A Link is what matters here about a network interface."""

    name: str
    kind: str = ""
    master: str = ""  # the bridge or bond of which it is a port
    below: str = ""  # the interface that it is stacked on
    leaves_namespace: bool = False  # it is a veth whose other end is in another network namespace
    has_network: bool = False  # it has a global address whose prefix covers other hosts too
    reaches_siblings: bool = False  # it is a macvlan in bridge mode


def container_interfaces(links: Collection[Link], listed: Collection[str]) -> list[str]:
    """Return the interfaces on which this machine is the gateway of its own containers or guests.

    Those are bridges that no network card is a port of, and single veths such as Calico and Cilium give to each pod. An
    interface that the configuration lists, or that carries a listed one, leads to other machines.
    """
    excluded = {*listed, *(link.below for link in links if link.name in listed)}
    excluded.update(link.master for link in links if link.kind not in _GUEST_PORTS or link.name in listed)

    def leads_to_containers(link: Link) -> bool:
        return link.has_network if link.kind == "bridge" else link.leaves_namespace and not link.has_network

    return [link.name for link in links if not link.master and link.name not in excluded and leads_to_containers(link)]


def transit_interfaces(links: Collection[Link], sides: Collection[str], containers: Collection[str]) -> list[str]:
    """Return the tunnels and further networks whose clients this machine may route to a floating address.

    `sides` are the public and the private interface. What arrives through an encrypted private interface is therefore
    never routed to the public one.
    """
    served = {"lo", *sides, *containers, *(link.name for link in links if link.master or link.below in sides)}
    return [link.name for link in links if link.name not in served and (link.has_network or link.kind in _TUNNELS)]


def exclusive_prefix(addresses: Collection[bytes], others: Iterable[bytes]) -> int:
    """Return the length of the longest prefix that covers the addresses, or 0 if it also covers one of `others`."""
    lowest = int.from_bytes(min(addresses))
    host_bits = (lowest ^ int.from_bytes(max(addresses))).bit_length()
    return 8 * len(min(addresses)) - host_bits if all((lowest ^ int.from_bytes(a)) >> host_bits for a in others) else 0


def host_macvlan(links: Iterable[Link], parent: str, listed: Collection[str]) -> str:
    """Return the macvlan through which this machine reaches the containers on an interface, or an empty string."""
    candidates = (link for link in links if link.below == parent and link.reaches_siblings and not link.master)
    return next((link.name for link in candidates if link.name not in listed), "")


def assign_aliases(
    sources: Iterable[str], present: Mapping[str, str], is_taken: Callable[[str], bool] = lambda _: False
) -> dict[str, str]:
    """Return an alias for each SNAT address. One in `present` stays, because open connections depend on it.

    An alias ends like its address if possible, so that an operator can recognise it in a server's log. `is_taken`
    says whether another gale-lb on this machine has an alias.
    """
    wanted = sorted(set(sources))
    aliases = {source: present[source] for source in wanted if source in present}
    for source in wanted:
        address = ip_address(source)
        network = ALIASES[address.version]
        step = 0
        while source not in aliases:
            alias = str(network[(int(address) + 256 * step + step // 32) % network.num_addresses])
            step += 1
            if alias not in aliases.values() and not is_taken(alias):
                aliases[source] = alias
    return aliases
