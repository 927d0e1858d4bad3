"""Checks that a new load balancer is on the Ethernet segments on which the cluster's floating addresses move.

The evidence is that their holder answers a probe. Subnets prove nothing: an address may be outside the machines'
subnet, and a machine in the right subnet may be plugged into the wrong VLAN.
"""

from collections.abc import Sequence
from ipaddress import ip_address, ip_interface

from gale.cli.setup.probing import find_owner
from gale.errors import HostError
from gale.linux.netlink import constants as nl
from gale.linux.netlink import dumps

ROUNDS = 20
"""The probes go on for five seconds, which outlasts a failover."""


def require_segment(held: Sequence[str], interface: str, insists: bool) -> list[str]:
    """Raise HostError unless one of the `held` addresses answers on an interface or its VLANs. Return any warnings.

    An operator who `insists` only gets a warning if the interface is in the right subnet, because the fault may be the
    holder's, and this machine may be meant to replace it.
    """
    if not held:
        return []
    links = dumps.interfaces()
    names = {index: link.name for index, link in links.items() if link.name == interface}
    names |= {
        index: link.name
        for index, link in links.items()
        if link.kind == "vlan" and link.below in names and link.flags & nl.IFF_UP
    }
    if find_owner(held, list(names.values()), ROUNDS):
        return []
    finding = f"the floating address {held[0]} does not answer on {interface}"
    remedy = "connect this machine to the same Ethernet segment or VLAN as the other load balancers"
    own = [ip_interface((entry.address, entry.prefix)) for entry in dumps.addresses() if entry.interface in names]
    if any(ip_address(address) in entry.network for address in held for entry in own):
        if insists:
            return [f"{finding}, so the address may not work on this machine"]
        remedy += ", or give --interface to join anyway"
    raise HostError(f"{finding}, so the address cannot move here", remedy=remedy)
