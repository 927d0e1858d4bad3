"""Reads the subnets by which gale/core/floating/placement.py chooses the interfaces of floating addresses."""

from collections.abc import Container, Iterable
from ipaddress import ip_network

from gale.core.floating.placement import Subnet
from gale.linux.netlink import constants as nl
from gale.linux.netlink import dumps


def read_subnets(
    public: str, listed: Container[str] = (), before: Iterable[Subnet] = (), floating: Container[str] = ()
) -> tuple[Subnet, ...]:
    """Return this machine's subnets, without those that keepalived has added with a `floating` address.

    Network managers remove an interface's addresses when it loses its carrier. So gale's interfaces keep their subnets
    from `before` until they get others. An internal floating address would otherwise go to the public interface.
    """
    links = {index: link for index, link in dumps.interfaces().items() if link.mac and link.kind != "dummy"}
    first = {index for index, link in links.items() if link.name == public}
    vlans = {index: max(0, link.vlan) for index, link in links.items() if link.below in first}
    for _ in range(3):  # Interfaces can be stacked, as a bridge on a VLAN.
        first |= {index for index, link in links.items() if link.below in first}
        first |= {links[index].master for index in first} & links.keys()
    found = [
        Subnet(link.name, ip_network((own.address, own.prefix), False), link.index in first, vlans.get(link.index, 0))
        for own in dumps.addresses()
        if own.scope == nl.RT_SCOPE_UNIVERSE and own.address not in floating and (link := links.get(own.interface))
    ]
    numbered, networks = {(own.interface, own.network.version) for own in found}, {own.network for own in found}
    lost = (old for old in before if (old.interface, old.network.version) not in numbered)
    return (*found, *(old for old in lost if old.network not in networks and (old.on_first or old.interface in listed)))
