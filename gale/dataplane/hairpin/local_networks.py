"""Reads from the kernel which interfaces lead to this machine's containers and guests."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from ipaddress import IPv4Network, IPv6Network, ip_network

from gale.core.machine.local_networks import Link, container_interfaces, host_macvlan, transit_interfaces
from gale.dataplane.settings import DataplaneSettings
from gale.linux.netlink import constants as nl
from gale.linux.netlink import dumps

CONTAINER_INTERFACES_MAX = 128
"""Watching each of them takes some CPU time. A Kubernetes node has at most 110 pods by default."""


@dataclass(frozen=True)
class LocalNetworks:
    """LocalNetworks has the interfaces that the hairpin serves although the configuration does not list them."""

    containers: tuple[dumps.Interface, ...] = ()
    networks: tuple[IPv4Network | IPv6Network, ...] = ()
    """These are the prefixes on the containers' bridges."""
    macvlans: Mapping[str, dumps.Interface] = field(default_factory=dict)
    """This has the host's own macvlan on the public and on the private interface, by the parent's name."""
    parent_addresses: frozenset[str] = frozenset()
    """These are the addresses of the public and the private interface, if there is such a macvlan."""
    left_out: int = 0
    """This many interfaces of containers are beyond the limit."""
    transit: tuple[str, ...] = ()
    """The clients behind these interfaces come through the kernel's routing (gale/dataplane/host/transit.py)."""

    @property
    def interfaces(self) -> dict[str, int]:
        """Return the index of each interface, by its name."""
        return {link.name: link.index for link in (*self.containers, *self.macvlans.values())}

    def receives_replies(self, interface: str) -> bool:
        """Return whether nodes behind an interface work whatever the SNAT address is. Single veths are for clients."""
        bridges = (link for link in self.containers if link.kind == "bridge")
        return any(link.name == interface for link in (*bridges, *self.macvlans.values()))


def read_local_networks(settings: DataplaneSettings) -> LocalNetworks:
    """Raises HostError or OSError."""
    sides = settings.public_interface, settings.private_interface
    listed = {*sides, *settings.more_public}
    by_index = dumps.interfaces()
    by_name = {link.name: link for link in by_index.values()}
    addresses = [entry for entry in dumps.addresses() if entry.scope == nl.RT_SCOPE_UNIVERSE]
    with_network = [entry for entry in addresses if entry.prefix < (32 if entry.version == 4 else 128)]
    indexes_with_network = {entry.interface for entry in with_network}
    links = [_describe(link, by_index, indexes_with_network) for link in by_index.values()]
    found = sorted((by_name[name] for name in container_interfaces(links, listed)), key=_bridges_and_oldest_first)
    containers = {link.index: link for link in found[:CONTAINER_INTERFACES_MAX]}
    macvlans = {side: by_name[name] for side in sides if (name := host_macvlan(links, side, listed))}
    parents = {by_name[side].index for side in sides if macvlans and side in by_name}
    return LocalNetworks(
        tuple(containers.values()),
        tuple(
            ip_network((entry.address, entry.prefix), strict=False)
            for entry in with_network
            if entry.interface in containers
        ),
        macvlans,
        frozenset(entry.address for entry in addresses if entry.interface in parents),
        len(found) - len(containers),
        tuple(transit_interfaces(links, sides, [link.name for link in found])),
    )


def _bridges_and_oldest_first(link: dumps.Interface) -> tuple[bool, int]:
    return link.kind != "bridge", link.index


def _describe(link: dumps.Interface, by_index: Mapping[int, dumps.Interface], with_network: Collection[int]) -> Link:
    master, below = by_index.get(link.master), by_index.get(link.below)
    return Link(
        link.name,
        link.kind,
        master.name if master else "",
        below.name if below and link.kind != "veth" else "",
        leaves_namespace=link.kind == "veth" and not below and bool(link.flags & nl.IFF_UP),
        has_network=link.index in with_network,
        reaches_siblings=link.macvlan_bridge and bool(link.flags & nl.IFF_UP),
    )
