"""Reads the facts about network cards that decide how XDP can use them, and their statistics of lost frames."""

import os
import re
import struct
from collections.abc import Mapping
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path

from gale.core.machine.cards import Card
from gale.core.machine.interface_checks import VLAN_STRIPPING_OFFLOAD
from gale.linux.netlink import constants as nl
from gale.linux.netlink import dumps, ethtool
from gale.linux.netlink.client import NETLINK_GENERIC, NetlinkRequest, NetlinkSocket
from gale.linux.netlink.messages import IFINFOMSG, TCMSG, number

# linux/if_arp.h
WITHOUT_ETHERNET = {512, 519, 768, 769, 776, 778, 823, 65534, 65535}
"""These hardware types have no Ethernet header: PPP, WWAN, IP-in-IP and GRE tunnels, WireGuard and TUN. The kernel has
the same list in dev_is_mac_header_xmit.
"""

# linux/genetlink.h, netdev.h
_GENERIC_HEAD = struct.Struct("=BBxx")  # struct genlmsghdr: command, version
_CONTROL, _GET_FAMILY, _FAMILY_ID, _FAMILY_NAME = 16, 3, 1, 2
_GET_DEVICE, _DEVICE_IFINDEX, _DEVICE_XDP_FEATURES = 1, 1, 3
_BASIC, _NDO_XMIT = 1 << 0, 1 << 2

_TX_DROPPED = slice(56, 64)  # struct rtnl_link_stats64
_QDISC_DROPS = slice(12, 16)  # struct tc_stats


def accepts_redirects(features: int | None) -> bool | None:
    """Return whether XDP can redirect frames to a driver with these feature bits, or None if they are unknown."""
    return None if features is None else bool(features & _NDO_XMIT)


class XdpFeatures:
    """XdpFeatures asks which XDP features a driver has, using the netdev family of generic netlink."""

    def __init__(self) -> None:
        self._kernel = NetlinkSocket(NETLINK_GENERIC)
        (answer,) = self._kernel.ask(
            NetlinkRequest(_CONTROL, _GENERIC_HEAD.pack(_GET_FAMILY, 1), {_FAMILY_NAME: b"netdev\0"})
        )
        self._family = number(answer.attributes.get(_FAMILY_ID, b""))

    def of(self, index: int) -> int | None:
        """Return the feature bits of an interface, or None if the kernel does not report them."""
        if not self._family:
            return None
        ifindex = {_DEVICE_IFINDEX: struct.pack("=I", index)}
        (answer,) = self._kernel.ask(NetlinkRequest(self._family, _GENERIC_HEAD.pack(_GET_DEVICE, 1), ifindex))
        value = answer.attributes.get(_DEVICE_XDP_FEATURES)
        return None if value is None else number(value)

    def close(self) -> None:
        self._kernel.close()


def read_card(link: dumps.Interface, features: XdpFeatures, with_ports: bool = True) -> Card:
    """Describe an interface as a Card."""
    bits, driver = features.of(link.index), ethtool.driver(link.name)
    has_ports = with_ports and (link.kind == "bond" or driver == "hv_netvsc")
    ports = [port for port in dumps.interfaces().values() if port.master == link.index] if has_ports else []
    return Card(
        link.name,
        link.kind,
        driver,
        ethernet=link.hardware_type not in WITHOUT_ETHERNET,
        native=None if bits is None else bool(bits & _BASIC),
        accepts_redirects=accepts_redirects(bits),
        program="native" in link.xdp,
        queues=ethtool.combined_queues(link.name),
        processors=_processors(),
        has_gro=link.kind == "veth" and "rx-gro" in ethtool.features(link.name),
        large_pages=os.sysconf("SC_PAGE_SIZE") > 4096,
        speed=ethtool.speed(link.name),
        mtu=link.mtu,
        carrier_changes=link.carrier_changes,
        bond_mode=link.bond_mode,
        ports=tuple(read_card(port, features, with_ports=False) for port in ports),
    )


def card_of(link: dumps.Interface) -> Card:
    """Work like `read_card`, for a caller that needs only one."""
    with closing(XdpFeatures()) as features:
        return read_card(link, features)


def outgoing_card(name: str) -> Card | None:
    """Return the card through which XDP sends to an interface, which for a VLAN is the one below, or None."""
    with closing(NetlinkSocket()) as kernel:
        link = dumps.interface(name, kernel)
        below = dumps.interface(link.below, kernel) if link and link.vlan > 0 and link.below else None
    if not below:
        return card_of(link) if link else None
    card = card_of(below)
    nics = (nic for nic in (card, *card.ports) if not nic.kind)
    return replace(card, hides_vlan=any(VLAN_STRIPPING_OFFLOAD in ethtool.features(nic.name) for nic in nics))


def qdiscs_of(card: Card) -> set[str]:
    """Return the kinds of the qdiscs of a card and its ports. Raises HostError."""
    with closing(NetlinkSocket()) as kernel:
        indexes = {link.index for nic in (card, *card.ports) if (link := dumps.interface(nic.name, kernel))}
    return {kind for index, kind in dumps.qdiscs() if index in indexes}


def _processors() -> int:
    """Return one more than the highest number of a processor that is online."""
    with suppress(OSError):
        return int(re.findall(r"\d+", Path("/sys/devices/system/cpu/online").read_text())[-1]) + 1
    return os.cpu_count() or 1


def transmit_drops(kernel: NetlinkSocket, links: Mapping[int, dumps.Interface]) -> dict[int, int]:
    """Return by index how many outgoing frames the driver and the root qdisc have dropped, with a bond's ports."""
    bonds = {index for index, link in links.items() if link.kind == "bond"}
    bond_of = {port.index: port.master for port in dumps.interfaces().values() if port.master in bonds} if bonds else {}
    replies = kernel.ask_all([NetlinkRequest(nl.RTM_GETLINK, IFINFOMSG.pack(0, 0, at, 0, 0), {}) for at in links])
    statistics = (reply.attributes.get(nl.IFLA_STATS64, b"") for reply in replies)
    drops = {index: number(values[_TX_DROPPED]) for index, values in zip(links, statistics, strict=True)}
    for qdisc in dumps.dump(nl.RTM_GETQDISC, bytes(TCMSG.size)):
        _, index, _, parent, _ = TCMSG.unpack(qdisc.head)
        if (owner := bond_of.get(index, index)) in drops and parent == nl.TC_H_ROOT:
            drops[owner] += number(qdisc.attributes.get(nl.TCA_STATS, b"")[_QDISC_DROPS])
    return drops
