"""The interfaces of this machine: indexes, addresses, and what is needed to send frames out of them."""

import struct
from collections.abc import Iterable
from dataclasses import dataclass

from gale.errors import HostError
from gale.linux.netlink import dumps
from gale.linux.netlink.client import NETLINK_GENERIC, NetlinkReply, NetlinkRequest, NetlinkSocket
from gale.linux.netlink.messages import IFINFOMSG, RTM_GETLINK, attributes, number

_SCOPE_LINK = 253

# linux/if_link.h, if_arp.h, if.h
_IFLA_ADDRESS, _IFLA_IFNAME, _IFLA_MTU, _IFLA_LINK, _IFLA_LINKINFO = 1, 3, 4, 5, 18
_INFO_KIND, _INFO_DATA = 1, 2
_VLAN_ID, _VLAN_PROTOCOL = 1, 5
_ETHER = 1
_UP, _LOWER_UP = 1 << 0, 1 << 16
_IFLA_XDP, _XDP_ATTACHED, _XDP_NATIVE = 43, 2, (1, 4)
_WITHOUT_ETHERNET = {512, 519, 768, 769, 776, 778, 823, 65534, 65535}
"""The kernel's dev_is_mac_header_xmit: PPP, WWAN, tunnels of IP in IP and GRE, WireGuard and TUN."""
_ETH_P_8021Q = b"\x81\x00"

# linux/genetlink.h, netdev.h
_GENERIC_HEAD = struct.Struct("=BBxx")  # struct genlmsghdr: command, version
_CONTROL, _GET_FAMILY, _FAMILY_ID, _FAMILY_NAME = 16, 3, 1, 2
_GET_DEVICE, _DEVICE_IFINDEX, _DEVICE_XDP_FEATURES = 1, 1, 3
_BASIC, _NDO_XMIT = 1 << 0, 1 << 2


@dataclass(frozen=True, slots=True)
class EgressInterface:
    """An interface that frames for nodes may leave by."""

    index: int
    name: str
    mac: bytes
    """Six bytes; empty if it is no Ethernet interface."""
    mtu: int
    up: bool
    """It is up and has a carrier."""
    parent: int = 0
    """Index of the interface below a VLAN interface; else 0."""
    vlan: int = 0
    """VLAN ID of a VLAN interface; -1 if it is not of 802.1Q."""
    accepts_redirects: bool | None = None
    """Its driver accepts frames that XDP redirects to it (ndo_xdp_xmit). None before Linux 6.3, which does not say."""
    native: bool | None = None
    """Its driver can run XDP programs. None as above."""
    program: bool = False
    """Its driver runs an XDP program, of gale or of others."""
    kind: str = ""
    """Of a virtual interface, such as "veth"."""
    without_ethernet: bool = False
    """Packets leave it without an Ethernet header."""


def read_egress_interfaces(
    kernel: NetlinkSocket, features: "XdpFeatures", indexes: Iterable[int]
) -> dict[int, EgressInterface]:
    """Index -> interface. One that is gone is missing."""
    wanted = list(indexes)
    answers = kernel.ask_all([NetlinkRequest(RTM_GETLINK, IFINFOMSG.pack(0, 0, index, 0, 0), {}) for index in wanted])
    return {
        index: _link(answer, features.of(index))
        for index, answer in zip(wanted, answers, strict=True)
        if not answer.error
    }


def _link(answer: NetlinkReply, features: int | None) -> EgressInterface:
    _, kind, index, flags, _ = IFINFOMSG.unpack(answer.head)
    found = answer.attributes
    parent, vlan = 0, 0
    info = attributes(found.get(_IFLA_LINKINFO, b""))
    virtual = info.get(_INFO_KIND, b"").rstrip(b"\0").decode(errors="replace")
    if virtual == "vlan":
        parent = number(found.get(_IFLA_LINK, b""))
        data = attributes(info.get(_INFO_DATA, b""))
        vlan = number(data.get(_VLAN_ID, b"")) if data.get(_VLAN_PROTOCOL, _ETH_P_8021Q) == _ETH_P_8021Q else -1
    mac = found.get(_IFLA_ADDRESS, b"") if kind == _ETHER else b""
    name = found.get(_IFLA_IFNAME, b"").rstrip(b"\0").decode(errors="replace")
    up = flags & (_UP | _LOWER_UP) == _UP | _LOWER_UP
    attached = number(attributes(found.get(_IFLA_XDP, b"")).get(_XDP_ATTACHED, b""))
    return EgressInterface(
        index,
        name,
        mac,
        number(found.get(_IFLA_MTU, b"")),
        up,
        parent,
        vlan,
        accepts_redirects=None if features is None else bool(features & _NDO_XMIT),
        native=None if features is None else bool(features & _BASIC),
        program=attached in _XDP_NATIVE,
        kind=virtual,
        without_ethernet=kind in _WITHOUT_ETHERNET,
    )


class XdpFeatures:
    """The XDP features of drivers, from the kernel's netdev family of generic netlink."""

    def __init__(self) -> None:
        self._kernel = NetlinkSocket(NETLINK_GENERIC)
        (answer,) = self._kernel.ask(
            NetlinkRequest(_CONTROL, _GENERIC_HEAD.pack(_GET_FAMILY, 1), {_FAMILY_NAME: b"netdev\0"})
        )
        self._family = number(answer.attributes.get(_FAMILY_ID, b""))

    def of(self, index: int) -> int | None:
        """The feature bits of an interface; None where the kernel does not tell them."""
        if not self._family:
            return None
        ifindex = {_DEVICE_IFINDEX: struct.pack("=I", index)}
        (answer,) = self._kernel.ask(NetlinkRequest(self._family, _GENERIC_HEAD.pack(_GET_DEVICE, 1), ifindex))
        value = answer.attributes.get(_DEVICE_XDP_FEATURES)
        return None if value is None else number(value)

    def close(self) -> None:
        self._kernel.close()


def interfaces() -> dict[str, int]:
    """Interface name -> index."""
    return {each.name: index for index, each in dumps.interfaces().items()}


def interface_index(name: str) -> int:
    """Raises HostError if there is none with this name."""
    indexes = interfaces()
    if name not in indexes:
        raise HostError(f"there is no interface {name!r} on this machine; there are {', '.join(sorted(indexes))}")
    return indexes[name]


def has_ethernet(name: str) -> bool:
    """Whether the interface's packets have an Ethernet header. True also if there is no such interface."""
    kernel = NetlinkSocket()
    (answer,) = kernel.ask(
        NetlinkRequest(RTM_GETLINK, IFINFOMSG.pack(0, 0, 0, 0, 0), {_IFLA_IFNAME: name.encode() + b"\0"})
    )
    kernel.close()
    return bool(answer.error) or IFINFOMSG.unpack(answer.head)[1] not in _WITHOUT_ETHERNET


def local_addresses(version: int = 4) -> dict[str, tuple[str, ...]]:
    """Interface -> its addresses of one IP version, in the order in which they were added.

    IPv6: without link-local addresses, and with lasting addresses before temporary ones.
    """
    names = {index: each.name for index, each in dumps.interfaces().items()}
    by_interface: dict[str, tuple[str, ...]] = dict.fromkeys(names.values(), ())
    for entry in sorted(dumps.addresses(), key=lambda entry: not entry.is_stable):
        usable = entry.scope < _SCOPE_LINK and not entry.taken
        if entry.version == version and entry.interface in names and (usable or version == 4):
            by_interface[names[entry.interface]] += (entry.address,)
    return by_interface


def interface_addresses(name: str, version: int = 4) -> tuple[str, ...]:
    """The addresses of one interface. Raises HostError if it does not exist."""
    interface_index(name)
    return local_addresses(version).get(name, ())
