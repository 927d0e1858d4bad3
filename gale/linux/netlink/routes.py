"""Asks the kernel how it would route a packet, as `ip route get DESTINATION from SOURCE vrf NAME` does."""

import struct
from socket import AF_INET, AF_INET6

from gale.linux.netlink.client import NetlinkRequest, NetlinkSocket
from gale.linux.netlink.messages import IFINFOMSG, RTM_GETLINK, RTM_GETROUTE, attributes, number

# linux/rtnetlink.h, if_link.h
_RTA_DST, _RTA_SRC, _RTA_OIF = 1, 2, 4
_IFLA_IFNAME, _IFLA_MASTER, _IFLA_LINKINFO = 3, 10, 18
_INFO_SLAVE_KIND = 4
_HEAD = struct.Struct("=BBB9x")  # struct rtmsg: family, and prefix lengths of destination and source
_FAMILIES = {4: AF_INET, 16: AF_INET6}  # The key is the length of an address.


def route_request(destination: bytes, source: bytes = b"", vrf: int = 0) -> NetlinkRequest:
    """Build a route lookup. `vrf` comes from `vrf_of`. The kernel refuses an IPv4 source that is not local."""
    values = {_RTA_DST: destination}
    if source:
        values[_RTA_SRC] = source
    if vrf:
        values[_RTA_OIF] = struct.pack("=I", vrf)
    head = _HEAD.pack(_FAMILIES[len(destination)], 8 * len(destination), 8 * len(source))
    return NetlinkRequest(RTM_GETROUTE, head, values)


def vrf_of(kernel: NetlinkSocket, interface: str) -> int:
    """Return the index of the VRF that an interface belongs to, or 0 if there is none."""
    name = {_IFLA_IFNAME: interface.encode() + b"\0"}
    (link,) = kernel.ask(NetlinkRequest(RTM_GETLINK, IFINFOMSG.pack(0, 0, 0, 0, 0), name))
    master = attributes(link.attributes.get(_IFLA_LINKINFO, b"")).get(_INFO_SLAVE_KIND, b"")
    return number(link.attributes.get(_IFLA_MASTER, b"")) if master.rstrip(b"\0") == b"vrf" else 0
