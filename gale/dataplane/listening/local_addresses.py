"""Tells the packet path which frames are for this machine, by listing the MAC addresses that its interfaces accept.

Besides its own address, an interface accepts those of the macvlans on it (keepalived's `use_vmac`) and those added with
`bridge fdb add … self`. The kernel sends no event for these, so they are read once a second.
"""

import struct
import sys
from collections.abc import Iterable, Mapping

from gale.linux.bpf.bpf_map import BpfMap
from gale.linux.netlink import constants as nl
from gale.linux.netlink import dumps
from gale.linux.netlink.client import NetlinkRequest, NetlinkSocket
from gale.linux.netlink.events import Freshness
from gale.linux.netlink.messages import IFINFOMSG, NDMSG

_AF_BRIDGE = 7
_MAC_SIZE, _GROUP = 6, 0x01
_HALVES = struct.Struct("=IH")
_SIDE_SHIFT = 48
"""A key of `local_macs` has the side (`enum side` of bpf/abi.h) in the bits above the MAC address."""
_INTERFACE_MAC, _BOND_PORT_MAC = 1, 2  # These are the values of `local_macs`.


def mac_number(mac: bytes) -> int:
    """Return a MAC address as the same number that mac_number() in the packet path computes."""
    first, last = _HALVES.unpack(mac)
    return int(first) << 16 | int(last)


class LocalMacs:
    """LocalMacs keeps the MAC addresses of the public and the private interface current in the maps.

    `public` and `private` are interface indexes. `has_private_side` says that gale has a program on the private
    interface.
    """

    def __init__(self, maps: Mapping[str, BpfMap], public: int, private: int, has_private_side: bool) -> None:
        leaf = maps["uplink"][0]
        leaf.shared = has_private_side and public == private
        maps["uplink"].update(0, leaf)
        self._maps = maps
        self._indexes = public, private
        self._kernel = NetlinkSocket()
        self._freshness = Freshness(only_interfaces=True)
        self._added: dict[int, list[bytes]] = {}

    def close(self) -> None:
        self._kernel.close()
        self._freshness.close()

    def renew(self) -> None:
        """Read the addresses and write them to the map. Raises OSError or DataplaneError."""
        differences = (_added_macs(self._kernel, index) != added for index, added in self._added.items())
        if self._freshness.has_expired or any(differences):
            with self._freshness.renewing():
                macs = {index: _read_macs(self._kernel, index) for index in set(self._indexes)}
                ports = [_port_macs(self._kernel, dumps.interface(index, self._kernel)) for index in self._indexes]
                set_macs(self._maps, *(macs[index][0] for index in self._indexes), ports=ports)
                self._added = {index: added for index, (accepted, added) in macs.items() if accepted}


def set_macs(maps: Mapping[str, BpfMap], *accepted: Iterable[bytes], ports: Iterable[Iterable[bytes]] = ()) -> None:
    """Write the addresses of the public and the private side, each with its own first, and those of their `ports`."""
    sides = [[mac_number(mac) for mac in macs] for macs in accepted]
    wanted = {side << _SIDE_SHIFT | mac_number(mac): _BOND_PORT_MAC for side, macs in enumerate(ports) for mac in macs}
    wanted |= {side << _SIDE_SHIFT | mac: _INTERFACE_MAC for side, macs in enumerate(sides) for mac in macs}
    listed, uplink = maps["local_macs"], maps["uplink"]
    present = {int.from_bytes(key, sys.byteorder): value[0] for key, value in listed.items()}
    for key, value in wanted.items() - present.items():  # New addresses come before old ones go, so none is missing.
        listed.update(key, value)
    maps["globals"].field("has_macvlans").cast("Q")[0] = any(len(set(macs) - {0}) > 1 for macs in sides)
    leaf = uplink[0]
    own = [next(iter(side), 0) for side in sides]
    if [leaf.mac, leaf.private] != own:
        leaf.mac, leaf.private = own
        uplink.update(0, leaf)
    for key in present.keys() - wanted.keys():
        listed.delete(key)


def macs_of(kernel: NetlinkSocket, index: int) -> tuple[bytes, ...]:
    """Return the MAC addresses that an interface accepts, its own first. There are none if it is gone or is not
    Ethernet.

    A port of a bridge or bond also accepts the address of that bridge or bond.
    """
    return _read_macs(kernel, index)[0]


def _read_macs(kernel: NetlinkSocket, index: int) -> tuple[tuple[bytes, ...], list[bytes]]:
    """Return the results of `macs_of` and of `_added_macs`, from the same request."""
    link = dumps.interface(index, kernel)
    if link is None or len(link.mac) != _MAC_SIZE:
        return (), []
    added = _added_macs(kernel, index)
    if not link.master:
        return (link.mac, *added), added
    master = dumps.interface(link.master, kernel)
    return (link.mac, *added, master.mac if master and master.mac else link.mac), added


def _port_macs(kernel: NetlinkSocket, link: dumps.Interface | None) -> list[bytes]:
    """Return the ports' addresses of each balance-alb bond at or below an interface. It gives them to neighbours."""
    if link is None or link.kind not in ("bond", "bridge"):
        return _port_macs(kernel, dumps.interface(link.below, kernel)) if link and link.kind == "vlan" else []
    request = NetlinkRequest(nl.RTM_GETLINK, bytes(IFINFOMSG.size), {nl.IFLA_MASTER: struct.pack("=I", link.index)})
    ports = map(dumps.parse_interface, kernel.dump(request, IFINFOMSG.size) or ())
    macs = ([port.mac] if link.bond_mode == "balance-alb" else _port_macs(kernel, port) for port in ports)
    return [mac for found in macs for mac in found if mac]


def _added_macs(kernel: NetlinkSocket, index: int) -> list[bytes]:
    """Return the unicast addresses that were added to an interface, for which the kernel sends no events."""
    request = NetlinkRequest(nl.RTM_GETNEIGH, IFINFOMSG.pack(_AF_BRIDGE, 0, index, 0, 0), {})
    others = []
    for neighbour in kernel.dump(request, NDMSG.size) or ():
        _, interface, _, flags = NDMSG.unpack(neighbour.head)
        mac = neighbour.attributes.get(nl.NDA_LLADDR, b"")
        if interface == index and flags & nl.NTF_SELF and len(mac) == _MAC_SIZE and not mac[0] & _GROUP:
            others.append(mac)
    return others
