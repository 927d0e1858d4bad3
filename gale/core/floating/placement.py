"""Chooses the interface on which each public floating address is answered, by this machine's subnets.

An address that gets no Place is answered on the first public interface and on all its VLANs. Version 0.7 did that with
every address. So if the right interface is in doubt, tables that it accepted stay there, and others answer nowhere.
"""

from collections.abc import Mapping, Sequence
from functools import lru_cache
from ipaddress import IPv4Network, IPv6Network
from typing import NamedTuple

from gale.core.config.address_ranges import bounds
from gale.core.config.shared_config import FloatingAddress


class Subnet(NamedTuple):
    """A Subnet is the network of one address of an Ethernet interface."""

    interface: str
    network: IPv4Network | IPv6Network
    on_first: bool = False  # Its frames pass the first public interface.
    vlan: int = 0  # the ID of a VLAN of that interface


class Place(NamedTuple):
    """A Place says where an address is answered."""

    interface: str = ""  # Without one, a further address is answered nowhere.
    is_further: bool = False  # It is neither on the first public interface nor on one of its VLANs.
    vlan: int = 0
    obstacle: str = ""
    may_work: bool = False  # The obstacle is only worth a warning.


@lru_cache(maxsize=8)
def place_addresses(
    floating: Sequence[FloatingAddress], subnets: Sequence[Subnet], more_public: Sequence[str], private: str
) -> Mapping[str, Place]:
    """Return the places of the public addresses and ranges. A range belongs where its first address does."""
    places = {}
    longest_first = sorted(subnets, key=lambda subnet: (-subnet.network.prefixlen, not subnet.on_first))
    first_networks = [subnet.network for subnet in subnets if subnet.on_first]
    for table in (table for table in floating if not table.routed):
        # A first interface without any address may be a second card in the network of another interface.
        may_share = not table.is_group and not first_networks
        listed = more_public if may_share else (*more_public, private)
        for text in sorted({*table.public, *table.ranges} - {*table.source}):
            ip, last = bounds(text)
            around = [own for own in longest_first if ip in own.network and own.network.num_addresses > 1]
            best = next((own for own in around if own.on_first or own.interface in listed), None)
            if best and best.on_first:
                if best.vlan and last in best.network and len({own.vlan for own in around if own.on_first}) == 1:
                    places[text] = Place(best.interface, vlan=best.vlan)
            elif best:
                places[text] = Place(best.interface, is_further=True)
            elif around:
                obstacle = f"is in the subnet of {around[0].interface}: add that interface to net_interface_public"
                places[text] = Place(is_further=table.is_group, obstacle=obstacle, may_work=may_share)
            elif unnumbered := {*more_public} - {own.interface for own in subnets if own.network.version <= ip.version}:
                obstacle = f"is in no local subnet, and may belong on {min(unnumbered)}: give that interface an address"
                has_public = any(bounds(other)[0] in network for other in table.public for network in first_networks)
                is_internal = table.is_group and not ip.is_global and (has_public or text != table.name)
                places[text] = Place(is_further=is_internal, obstacle=obstacle, may_work=ip.is_global)
    return places
