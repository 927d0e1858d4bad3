"""Copies the kernel's routes to clients of l4 into a BPF map, for answers (bpf/client_routes.c).

Answers leave by the public interface. Where the kernel's route has one router there, the map has its MAC address.
Everywhere else answers go back to where the client's frames came from.
"""

import struct
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

import structlog

from gale.dataplane.next_hops.resolver import Resolver
from gale.errors import DataplaneError
from gale.linux.bpf import jiffies
from gale.linux.bpf.bpf_map import BpfMap
from gale.linux.netlink.client import NetlinkReply, NetlinkRequest, NetlinkSocket
from gale.linux.netlink.events import Event, EverythingChanged, LinkChanged, NeighbourLearned, RouteChanged
from gale.linux.netlink.messages import (
    IFINFOMSG,
    MAC_KNOWN,
    NDMSG,
    RTM_GETLINK,
    RTM_GETNEIGH,
    RTM_GETROUTE,
    RTMSG,
    Neighbour,
    attributes,
    number,
)

log = structlog.get_logger()

# linux/rtnetlink.h, if_link.h
_RTA_DST, _RTA_OIF, _RTA_GATEWAY, _RTA_PRIORITY, _RTA_VIA = 1, 4, 5, 6, 18
_TABLE_MAIN, _RTN_UNICAST = 254, 1
_NDA_DST, _NDA_LLADDR = 1, 2
_IFLA_LINK, _IFLA_LINKINFO = 5, 18
_INFO_KIND, _INFO_DATA = 1, 2
_VLAN_ID, _VLAN_PROTOCOL = 1, 5
_ETH_P_8021Q = b"\x81\x00"
_FAMILIES = {2: 4, 10: 16}  # AF_INET, AF_INET6: bytes of an address

ROUTES_MAX = 4096
NOTED_MAX = 4096
HOLDS_S = 5
"""How long the packet path trusts the map after the last `renew`."""
_STATES = 16
"""The map's content has a number, which changes with it. So each flow looks into the map once for each content."""
_TOO_MANY_S = 600.0
_NEIGHBOURS_MAX = 1 << 16
_SOON_S = 0.1
_MAPPED = bytes(10) + b"\xff\xff"
_KEY, _WAY = struct.Struct("=I16s"), struct.Struct("=6s2s??xx")
"""struct client_key and struct client_way of bpf/abi.h."""
BY_FRAMES = _WAY.pack(bytes(6), bytes(2), False, False)

Prefix = tuple[bytes, int]
"""Network address and length of the prefix in bits."""


@dataclass(frozen=True, slots=True)
class Router:
    neighbour: Neighbour
    vlan: int
    """VLAN ID; 0: none."""


def entry(mac: bytes | None, vlan: int, lasts: bool) -> bytes:
    """The map's value. Without a MAC address, answers go back to where the client's frames came from."""
    return _WAY.pack(mac, vlan.to_bytes(2), True, lasts) if mac else BY_FRAMES


def key(prefix: Prefix) -> bytes:
    address, bits = prefix
    if len(address) == 4:
        address, bits = _MAPPED + address, bits + 96
    return _KEY.pack(bits, address)


class ClientWays:
    """Keeps the map current. Methods raise OSError or DataplaneError; the next `renew` tries again."""

    def __init__(self, maps: Mapping[str, BpfMap], public: int, resolver: Resolver | None = None) -> None:
        self._map, self._uplink, self._public = maps["client_ways"], maps["uplink"], public
        self._kernel, self._resolver = NetlinkSocket(), resolver or Resolver()
        self._vlans: dict[int, int] = {}
        self._routes: dict[Prefix, Router | None] = {}
        self._macs: dict[Neighbour, bytes] = {}
        self._noted: dict[Prefix, bytes] = {}
        self._written: dict[bytes, bytes] = {}
        self._doubtful, self._too_many = True, False
        self._renewed_s, self._read_s = 0.0, 0.0

    def close(self) -> None:
        self._kernel.close()
        self._resolver.close()

    def heard(self, event: Event) -> bool:
        """True if answers may need another next hop now."""
        match event:
            case NeighbourLearned((index, address) as neighbour, mac) if index in self._vlans:
                before, self._macs[neighbour] = self._macs.get(neighbour), mac
                if before in (None, mac):
                    return False
                self._note(address, entry(mac, self._vlans[index], False))
                return True
            case RouteChanged() | LinkChanged() | EverythingChanged():
                self._doubtful = True
                return not self._too_many
        return False

    def renew(self, soon: bool = False) -> None:
        """Update the map. To be called once a second, and with `soon` after events, of which many count as one."""
        now_s = time.monotonic()
        if soon and now_s - self._renewed_s < _SOON_S:
            return
        late = now_s - self._renewed_s > HOLDS_S
        self._renewed_s = now_s
        if self._doubtful and (not self._too_many or now_s - self._read_s > _TOO_MANY_S):
            self._read(now_s)
        changed = self._write(self._wanted())
        leaf = self._uplink[0]
        if changed or late or not leaf.ways:
            leaf.ways = leaf.ways % (_STATES - 1) + 1
        leaf.ways_until = (jiffies.now() + HOLDS_S * jiffies.per_second()) % (1 << 32)
        self._uplink.update(0, leaf)

    def _note(self, address: bytes, way: bytes) -> None:
        """Note the MAC address of a client on the link. The oldest notes make room."""
        host = address, 8 * len(address)
        self._noted.pop(host, None)
        self._noted[host] = way
        if len(self._noted) > NOTED_MAX:
            del self._noted[next(iter(self._noted))]

    def _read(self, now_s: float) -> None:
        self._read_s = now_s
        self._vlans = self._public_links()
        if not self._macs or len(self._macs) > _NEIGHBOURS_MAX:
            self._macs = self._neighbours()
        routes = self._kernel.dump(NetlinkRequest(RTM_GETROUTE, RTMSG.pack(0, 0, 0, 0), {}), RTMSG.size, ROUTES_MAX)
        if (routes is None) != self._too_many:
            self._too_many = routes is None
            if self._too_many:
                log.warning(
                    "too many routes to follow: answers of l4 go back to where clients' packets come from",
                    routes_max=ROUTES_MAX,
                )
        self._routes = routers(routes or (), self._vlans)
        self._doubtful = False

    def _public_links(self) -> dict[int, int]:
        """Index of the public interface and of those stacked on it -> VLAN ID."""
        vlans = {self._public: 0}
        for link in (
            self._kernel.dump(NetlinkRequest(RTM_GETLINK, IFINFOMSG.pack(0, 0, 0, 0, 0), {}), IFINFOMSG.size) or ()
        ):
            _, _, index, _, _ = IFINFOMSG.unpack(link.head)
            info = attributes(link.attributes.get(_IFLA_LINKINFO, b""))
            kind = info.get(_INFO_KIND, b"").rstrip(b"\0")
            if number(link.attributes.get(_IFLA_LINK, b"")) != self._public or kind not in (b"vlan", b"macvlan"):
                continue
            data = attributes(info.get(_INFO_DATA, b""))
            if kind == b"macvlan":
                vlans[index] = 0
            elif data.get(_VLAN_PROTOCOL, _ETH_P_8021Q) == _ETH_P_8021Q:
                vlans[index] = number(data.get(_VLAN_ID, b""))
        return vlans

    def _neighbours(self) -> dict[Neighbour, bytes]:
        macs = {}
        for each in self._kernel.dump(NetlinkRequest(RTM_GETNEIGH, NDMSG.pack(0, 0, 0, 0), {}), NDMSG.size) or ():
            _, index, state, _ = NDMSG.unpack(each.head)
            if index in self._vlans and state & MAC_KNOWN:
                macs[index, each.attributes.get(_NDA_DST, b"")] = each.attributes.get(_NDA_LLADDR, b"")
        return macs

    def _wanted(self) -> dict[bytes, bytes]:
        """The entries that the map should have."""
        hops = list({router.neighbour: None for router in self._routes.values() if router})
        macs = dict(zip(hops, self._resolver.macs(hops), strict=True))
        by_route = {
            key(prefix): entry(macs[router.neighbour], router.vlan, True) if router else BY_FRAMES
            for prefix, router in self._routes.items()
        }
        return {key(host): way for host, way in self._noted.items()} | by_route

    def _write(self, wanted: Mapping[bytes, bytes]) -> bool:
        before, self._written = self._written, dict(wanted)
        changed = {each: way for each, way in wanted.items() if before.get(each) != way}
        try:
            for each, way in changed.items():
                self._map.update(each, way)
            for each in before.keys() - wanted.keys():
                self._map.delete(each)
        except DataplaneError:
            self._written = {}
            raise
        return bool(changed) or before.keys() != wanted.keys()


def routers(routes: Iterable[NetlinkReply], vlans: Mapping[int, int]) -> dict[Prefix, Router | None]:
    """Prefix -> the router of its best route in the main table. None where that route has not one router on the public
    interface."""
    best: dict[Prefix, tuple[int, Router | None]] = {}
    for route in routes:
        family, bits, table, kind = RTMSG.unpack(route.head)
        if family not in _FAMILIES or table != _TABLE_MAIN or kind != _RTN_UNICAST:
            continue
        values = route.attributes
        prefix = values.get(_RTA_DST, b"").ljust(_FAMILIES[family], b"\0"), bits
        index = number(values.get(_RTA_OIF, b""))
        gateway = values.get(_RTA_GATEWAY) or values.get(_RTA_VIA, b"")[2:]
        router = Router((index, gateway), vlans[index]) if gateway and index in vlans else None
        rank = number(values.get(_RTA_PRIORITY, b""))
        if prefix not in best or rank < best[prefix][0]:
            best[prefix] = rank, router
    return {prefix: router for prefix, (_, router) in best.items()}
