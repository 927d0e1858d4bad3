"""Finds addresses whose local route was deleted. The kernel still lists them, but accepts no packets for them."""

from collections.abc import Iterable
from contextlib import closing
from ipaddress import ip_address
from socket import AF_INET, AF_INET6

from gale.linux.netlink import constants as nl
from gale.linux.netlink import dumps
from gale.linux.netlink.client import NetlinkRequest, NetlinkSocket
from gale.linux.netlink.messages import RTMSG
from gale.linux.netlink.routes import route_request


def without_local_route(link: dumps.Interface, addresses: Iterable[dumps.Address]) -> frozenset[str]:
    """Return the /32 and /128 addresses of an interface that should have a local route and do not. Raises OSError."""
    expected = {
        ip_address(entry.address).packed: entry.address
        for entry in addresses
        if entry.interface == link.index and link.flags & nl.IFF_UP and not entry.flags & nl.IFA_F_TENTATIVE
        if entry.prefix == (32 if entry.version == 4 else 128)
    }
    with closing(NetlinkSocket()) as kernel:
        routes = kernel.ask_all([route_request(address) for address in expected])
        missing = {
            address
            for address, route in zip(expected, routes, strict=True)
            if route.error or RTMSG.unpack(route.head)[3] != nl.RTN_LOCAL
        }
        # A rule can hide a route from a lookup. Reading the table is reliable, but slower on a router.
        for family in {AF_INET if len(address) == 4 else AF_INET6 for address in missing}:
            kernel.enable_dump_filters()
            request = NetlinkRequest(nl.RTM_GETROUTE, RTMSG.pack(family, 0, nl.RT_TABLE_LOCAL, nl.RTN_LOCAL), {})
            table, _ = kernel.read_list(request, RTMSG.size)
            missing -= {route.attributes.get(nl.RTA_DST, b"") for route in table}
    return frozenset(expected[address] for address in missing)
