"""Reads the machine's addresses, its routes to the load balancers, its sysctls and its programs."""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from pyroute2.netlink.exceptions import NetlinkError

from gale.linux.host.sysctls import read_sysctl
from gale.linux.netlink import dumps
from gale.linux.netlink.local_routes import without_local_route
from gale.linux.netlink.pyroute import ask
from gale.node.prepare.programs import attached
from gale.node.prepare.requirements import ARP_ANNOUNCE, ARP_IGNORE, LOOPBACK, RP_FILTER, Host, RouteToLoadBalancer

_NET = Path("/proc/thread-self/net")
"""This folder shows the network namespace of the calling thread, which may differ from that of the process."""

# linux/if.h
_IFF_UP, _IFF_LOOPBACK, _IFF_NOARP = 1, 1 << 3, 1 << 7

_HOST_ROUTE = {4: "FFFFFFFF", 6: "80"}
_LINK_LOCAL, _MULTICAST = "fe80", "ff00"


def survey(load_balancers: Collection[str], programs: bool) -> Host:
    """Return the state of the machine. Raises OSError or NetlinkError.

    If `programs` is set, it also looks for gale-node's programs, which needs privileges, and for missing local routes.
    """
    links = dumps.interfaces()
    addresses = dumps.addresses()
    names = {index: link.name for index, link in links.items()}
    addresses = [entry for entry in addresses if entry.interface in names]  # The others are on newer interfaces.
    routes_to = ask(lambda ipr: {peer: route for peer in load_balancers if (route := _route_to(ipr, links, peer))})
    exits = frozenset(_exits()) & {link.name for link in links.values() if not link.flags & _IFF_LOOPBACK}
    interfaces = exits | {route.interface for route in routes_to.values()}
    host = Host(
        loopback_up=any(link.name == LOOPBACK and link.flags & _IFF_UP for link in links.values()),
        addresses={entry.address: names[entry.interface] for entry in addresses},
        without_arp=frozenset(link.name for link in links.values() if link.flags & (_IFF_LOOPBACK | _IFF_NOARP)),
        routes_to=routes_to,
        addresses6={names[entry.interface]: entry.address for entry in reversed(addresses) if _is_global6(entry)},
        exits=exits,
        mtus={link.name: link.mtu for link in links.values()},
        settings=dict(_settings(interfaces)),
        clsact=frozenset(names[index] for index, kind in dumps.qdiscs() if kind == "clsact" and index in names),
    )
    interfaces |= {route.device for route in routes_to.values() if route.device}
    if not programs:
        return host
    loopback = next(link for link in links.values() if link.flags & _IFF_LOOPBACK)
    return replace(host, programs=frozenset(attached(interfaces)), unrouted=without_local_route(loopback, addresses))


def _route_to(ipr: Any, links: Mapping[int, dumps.Interface], peer: str) -> RouteToLoadBalancer | None:
    try:
        (route,) = ipr.route("get", dst=peer)
    except NetlinkError:  # There is no route.
        return None
    link = links.get(route.get_attr("RTA_OIF"))
    if link is None:  # The interface was created after `links` was read.
        return None
    below = links.get(link.below) if link.kind == "vlan" else None
    return RouteToLoadBalancer(link.name, route.get_attr("RTA_PREFSRC") or "", below.name if below else "")


def _is_global6(entry: dumps.Address) -> bool:
    """Return whether this is a stable, global IPv6 address."""
    return entry.version == 6 and entry.scope == 0 and entry.is_stable


def _exits() -> Iterator[str]:
    """Yield the interface of every route that is not a host route.

    The tables are read as text, which is fast enough for a router with a million routes.
    """
    for line in _lines("route"):
        interface, _, _, _, _, _, _, mask, *_ = line.split()
        if mask != _HOST_ROUTE[4]:
            yield interface
    for line in _lines("ipv6_route"):
        destination, length, *_, interface = line.split()
        if length != _HOST_ROUTE[6] and not destination.startswith((_LINK_LOCAL, _MULTICAST)):
            yield interface


def _lines(name: str) -> Iterator[str]:
    """Yield the lines of a routing table. There are none if the kernel lacks that IP version."""
    try:
        text = (_NET / name).read_text()
    except FileNotFoundError:
        return
    for line in text.splitlines():
        if not line.startswith("Iface"):
            yield line


def _settings(interfaces: Collection[str]) -> Iterator[tuple[str, int]]:
    rp_filters = [f"net/ipv4/conf/{interface}/rp_filter" for interface in interfaces]
    for name in (ARP_IGNORE, ARP_ANNOUNCE, RP_FILTER, *rp_filters):
        value = read_sysctl(name)
        if value is not None:  # Its interface may have disappeared in the meantime.
            yield name, value
