"""Tells the packet path which frames are for this machine: the MAC addresses that its interfaces accept.

Beside its own address, an interface accepts those of macvlans on it (keepalived's `use_vmac`) and those added with
`bridge fdb add … self`. The kernel sends no event for these, so they are read once a second.
"""

import struct
import sys
from collections.abc import Iterable, Mapping

from gale.linux.bpf.bpf_map import BpfMap
from gale.linux.netlink.client import NetlinkRequest, NetlinkSocket
from gale.linux.netlink.messages import IFINFOMSG, NDMSG, RTM_GETLINK, RTM_GETNEIGH, number

# linux/rtnetlink.h, if_link.h, neighbour.h
_AF_BRIDGE = 7
_IFLA_ADDRESS, _IFLA_MASTER = 1, 10
_NDA_LLADDR = 2
_NTF_SELF = 0x02
_MAC_SIZE, _GROUP = 6, 0x01
_HALVES = struct.Struct("=IH")
_SIDE_SHIFT = 48
"""A key of `local_macs` has enum side of bpf/abi.h above the MAC address."""


def mac_number(mac: bytes) -> int:
    """The same number as mac_number() in bpf/local_macs.c."""
    first, last = _HALVES.unpack(mac)
    return int(first) << 16 | int(last)


class LocalMacs:
    """The MAC addresses of the public and the private interface. `has_private_side`: gale has a program there."""

    def __init__(self, maps: Mapping[str, BpfMap], public: int, private: int, has_private_side: bool) -> None:
        leaf = maps["uplink"][0]
        leaf.shared = has_private_side and public == private
        maps["uplink"].update(0, leaf)
        self._maps, self._indexes = maps, (public, private)
        self._kernel = NetlinkSocket()

    def close(self) -> None:
        self._kernel.close()

    def renew(self) -> None:
        """Read the addresses and write them to the map. Raises OSError or DataplaneError."""
        set_macs(self._maps, *(macs_of(self._kernel, index) for index in self._indexes))


def set_macs(maps: Mapping[str, BpfMap], public: Iterable[bytes], private: Iterable[bytes]) -> None:
    """Write the addresses of both sides. The packet path compares the first public one without the map."""
    sides = [[mac_number(mac) for mac in macs] for macs in (public, private)]
    wanted = {side << _SIDE_SHIFT | mac for side, macs in enumerate(sides) for mac in macs}
    listed, uplink = maps["local_macs"], maps["uplink"]
    present = {int.from_bytes(key, sys.byteorder) for key, _ in listed.items()}
    for key in wanted - present:  # before old ones are deleted, so that none is missing meanwhile
        listed.update(key, 1)
    leaf, own = uplink[0], [next(iter(side), 0) for side in sides]
    if [leaf.mac, leaf.private] != own:
        leaf.mac, leaf.private = own
        uplink.update(0, leaf)
    for key in present - wanted:
        listed.delete(key)


def macs_of(kernel: NetlinkSocket, index: int) -> tuple[bytes, ...]:
    """The addresses that an interface accepts, its own first. None if it is gone or has no Ethernet.

    A port of a bridge or bond also accepts the address of that.
    """
    (link,) = kernel.ask(NetlinkRequest(RTM_GETLINK, IFINFOMSG.pack(0, 0, index, 0, 0), {}))
    own = link.attributes.get(_IFLA_ADDRESS, b"")
    if link.error or len(own) != _MAC_SIZE:
        return ()
    question = NetlinkRequest(RTM_GETNEIGH, IFINFOMSG.pack(_AF_BRIDGE, 0, index, 0, 0), {})
    more = []
    for each in kernel.dump(question, NDMSG.size) or ():
        _, interface, _, flags = NDMSG.unpack(each.head)
        mac = each.attributes.get(_NDA_LLADDR, b"")
        if interface == index and flags & _NTF_SELF and len(mac) == _MAC_SIZE and not mac[0] & _GROUP:
            more.append(mac)
    if above := number(link.attributes.get(_IFLA_MASTER, b"")):
        (master,) = kernel.ask(NetlinkRequest(RTM_GETLINK, IFINFOMSG.pack(0, 0, above, 0, 0), {}))
        more.append(master.attributes.get(_IFLA_ADDRESS, own))
    return own, *more
