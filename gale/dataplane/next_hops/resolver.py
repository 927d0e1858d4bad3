"""Finds out how a node is reached: the kernel's route to it, and the MAC address of the next hop."""

import errno
from collections.abc import Iterable
from dataclasses import dataclass
from ipaddress import ip_address
from socket import AF_INET, AF_INET6

from gale.dataplane.address import plain
from gale.dataplane.links import hairpin_mac
from gale.dataplane.next_hops.egress import EgressTargets
from gale.dataplane.settings import DataplaneSettings
from gale.errors import DataplaneError
from gale.linux.netlink.client import NetlinkReply, NetlinkRequest, NetlinkSocket
from gale.linux.netlink.interfaces import EgressInterface, XdpFeatures, has_ethernet, read_egress_interfaces
from gale.linux.netlink.messages import (
    MAC_KNOWN,
    NDMSG,
    NLM_F_ACK,
    NLM_F_CREATE,
    NLM_F_REPLACE,
    NUD_NOARP,
    NUD_PERMANENT,
    NUD_REACHABLE,
    RTM_DELNEIGH,
    RTM_GETNEIGH,
    RTM_NEWNEIGH,
    RTMSG,
    Neighbour,
    attributes,
    number,
)
from gale.linux.netlink.routes import route_request, vrf_of
from gale.types import Reached

# linux/rtnetlink.h
_RTA_DST, _RTA_OIF, _RTA_GATEWAY, _RTA_METRICS, _RTA_VIA = 1, 4, 5, 8, 18
_RTAX_MTU = 2
_RTN_UNICAST, _RTN_LOCAL = 1, 2
_NDA_DST, _NDA_LLADDR = 1, 2

# linux/neighbour.h
_CERTAIN = NUD_REACHABLE | NUD_PERMANENT
_NTF_USE = 0x01

_FAMILIES = {4: AF_INET, 16: AF_INET6}  # by the length of an address
_MAC_SIZE = 6


@dataclass(frozen=True, slots=True)
class NextHop:
    """How one address of a node is reached, or why it is not."""

    neighbour: Neighbour = (0, b"")
    out: int = 0
    """Index of the interface that frames leave by. For a VLAN interface it is the one below."""
    interface: str = ""
    """Its name."""
    interface_mac: bytes = b""
    """The source address of frames."""
    mac: bytes | None = None
    """The destination address of frames; None while the kernel does not know it."""
    vlan: int = 0
    """VLAN ID; 0: none."""
    mtu: int = 0
    """Size of the largest IP packet."""
    on_link: bool = False
    """The next hop is the node itself, not a router."""
    error: str = ""
    """Why nothing can be sent there; empty if only the MAC address is missing, or nothing is."""
    handover: str = ""
    """Why packets reach the interface through TC; empty if XDP redirects them."""
    other_interface: str = ""
    """The interface of the route, unless it is the private one or a VLAN on that."""

    def can_receive_replies(self, settings: DataplaneSettings) -> bool:
        """Whether the private interface's program can run on `beside` too. It reads Ethernet frames, and would answer
        ARP for floating sources there. On the public interface strangers could forge answers."""
        elsewhere = self.other_interface not in ("", settings.public_interface)
        return elsewhere and bool(self.interface_mac) and not any(each.source for each in settings.floating)

    @property
    def is_reachable(self) -> bool:
        return self.mac is not None and not self.error

    def __str__(self) -> str:
        if self.error:
            return self.error
        if self == THIS_MACHINE:
            return "on this machine"
        through = "directly" if self.on_link else f"through {ip_address(self.neighbour[1])}"
        at = "" if self.mac == b"" else f" at {self.mac.hex(':') if self.mac else 'an unknown MAC address'}"
        vlan = f", VLAN {self.vlan}" if self.vlan else ""
        by = f", through TC: {self.handover}" if self.handover else ""
        return f"{through}{at}, out of {self.interface}{vlan}, MTU {self.mtu}{by}"


THIS_MACHINE = NextHop(
    out=1,
    interface="lo",
    interface_mac=hairpin_mac(0),
    mac=hairpin_mac(0),
    mtu=0xFFFF,
    on_link=True,
    handover="the node is on this machine",
)


def describe_next_hop(address: str, next_hop: NextHop) -> Reached:
    """The next hop of an address, for operators."""
    if next_hop.error:
        return Reached(address, next_hop.error)
    return Reached(
        address,
        "" if next_hop.is_reachable else "an unknown MAC address",
        next_hop.interface,
        next_hop.mac.hex(":") if next_hop.mac else "",
        "" if next_hop.on_link else str(ip_address(next_hop.neighbour[1])),
        next_hop.vlan,
        next_hop.mtu,
        next_hop.handover,
    )


@dataclass(frozen=True, slots=True)
class _Route:
    ifindex: int
    hop: bytes
    """Address of the next hop."""
    mtu: int
    """0 if the route has none of its own."""


class Resolver:
    """Asks the kernel for routes and neighbours, and makes it look for missing MAC addresses.

    The kernel looks for neighbours that it sends to itself. XDP bypasses it, so gale has to ask for each next hop.
    """

    def __init__(self, targets: EgressTargets | None = None, private: str = "", sources: Iterable[str] = ()) -> None:
        """`sources`: this machine's addresses on the `private` interface. `ip rule` may choose routes by them."""
        self._private, self._sources = private, [plain(source) for source in sources]
        self.targets = targets or EgressTargets()
        self.tunnel = private if private and not has_ethernet(private) else ""
        """Name of the private interface, if it is a tunnel such as WireGuard. Then nodes are only reached through it:
        another route would send clients' packets unencrypted."""
        self._kernel = NetlinkSocket()
        self._features = XdpFeatures()
        self._links: dict[int, EgressInterface | None] = {}
        self._origin: tuple[dict[int, bytes], int] | None = None
        self.full = False
        """The kernel's neighbour table had no room for another entry at the last request."""

    def close(self) -> None:
        self._kernel.close()
        self._features.close()

    def forget_links(self) -> None:
        """Ask the kernel again for interfaces."""
        self._links.clear()
        self._origin = None

    def link(self, index: int) -> EgressInterface | None:
        """None for an interface that is gone."""
        if index not in self._links:
            self._links[index] = read_egress_interfaces(self._kernel, self._features, [index]).get(index)
        return self._links[index]

    def resolve(self, nodes: Iterable[str], with_macs: bool = True) -> dict[str, NextHop]:
        """The next hop of each address. Raises DataplaneError when the kernel does not answer."""
        addresses = list(nodes)
        try:
            routes = dict(zip(addresses, self._routes(addresses), strict=True))
            hops = list(dict.fromkeys((r.ifindex, r.hop) for r in routes.values() if isinstance(r, _Route)))
            macs = dict(zip(hops, self.macs(hops), strict=True)) if with_macs else {}
            return {
                node: self._next_hop(node, route, macs.get((route.ifindex, route.hop)))
                if isinstance(route, _Route)
                else route
                for node, route in routes.items()
            }
        except OSError as error:
            raise DataplaneError(f"the kernel does not say how nodes are reached: {error}") from error

    def _routes(self, nodes: list[str]) -> list[_Route | NextHop]:
        if self._origin is None:
            self._origin = self._find_origin()
        sources, vrf = self._origin
        requests = [route_request(address, sources.get(len(address), b""), vrf) for address in map(plain, nodes)]
        replies = self._kernel.ask_all(requests)
        return [_route(request.attributes[_RTA_DST], reply) for request, reply in zip(requests, replies, strict=True)]

    def _find_origin(self) -> tuple[dict[int, bytes], int]:
        """The sources by their length, and the VRF. A lost source is left out: l2 and l3 forward without it."""
        vrf = vrf_of(self._kernel, self._private) if self._private else 0
        replies = self._kernel.ask_all([route_request(source, source, vrf) for source in self._sources])
        return {len(each): each for each, reply in zip(self._sources, replies, strict=True) if not reply.error}, vrf

    def macs(self, hops: list[Neighbour]) -> list[bytes | None]:
        """The MAC addresses of neighbours; None where the kernel does not know one.

        The kernel is made to look for those, and to verify the ones that it has not used lately.
        """
        answers = self._kernel.ask_all([_neighbour_request(RTM_GETNEIGH, hop) for hop in hops])
        states = [_state(answer) for answer in answers]
        self._solicit([hop for hop, state in zip(hops, states, strict=True) if not state & _CERTAIN])
        return [
            answer.attributes.get(_NDA_LLADDR) if state & MAC_KNOWN else None
            for answer, state in zip(answers, states, strict=True)
        ]

    def _solicit(self, hops: list[Neighbour]) -> None:
        flags = NLM_F_ACK | NLM_F_REPLACE | NLM_F_CREATE
        replies = self._kernel.ask_all(
            [_neighbour_request(RTM_NEWNEIGH, hop, use=_NTF_USE, flags=flags) for hop in hops]
        )
        self.full = any(answer.error == errno.ENOBUFS for answer in replies)

    def rediscover(self, neighbours: Iterable[Neighbour]) -> None:
        """Make the kernel look for these neighbours now, because their MAC addresses are probably outdated.

        By itself it would notice within a minute. Permanent entries, which operators have set, stay. Raises
        DataplaneError.
        """
        hops = list(neighbours)
        try:
            answers = self._kernel.ask_all([_neighbour_request(RTM_GETNEIGH, hop) for hop in hops])
            states = zip(hops, map(_state, answers), strict=True)
            stale = [hop for hop, state in states if not state & (NUD_NOARP | NUD_PERMANENT)]
            self._kernel.ask_all([_neighbour_request(RTM_DELNEIGH, hop, flags=NLM_F_ACK) for hop in stale])
            self._solicit(stale)
        except OSError as error:
            raise DataplaneError(f"the kernel does not look for neighbours: {error}") from error

    def _next_hop(self, node: str, route: _Route, mac: bytes | None) -> NextHop:
        link = self.link(route.ifindex)
        out = self.link(link.parent) if link and link.parent else link
        if not link or not out:
            return NextHop(error="its interface is gone")
        error = self.why_unusable(link, out)
        handover = "" if error else self._handover(link, out)
        other_interface = "" if error or self._private in ("", link.name, out.name) else link.name
        out = link if handover else out
        return NextHop(
            neighbour=(route.ifindex, route.hop),
            out=out.index,
            interface=out.name,
            interface_mac=link.mac,
            mac=b"" if link.without_ethernet else mac if mac and len(mac) == _MAC_SIZE else None,
            vlan=0 if handover else link.vlan,
            mtu=min(route.mtu or link.mtu, link.mtu),
            on_link=route.hop == plain(node),
            error=error,
            handover=handover,
            other_interface=other_interface,
        )

    def why_unusable(self, link: EgressInterface, out: EgressInterface) -> str:
        """Why nothing can be sent; empty if it can. `link`: interface of the route. `out`: where frames leave."""
        if self.tunnel and link.name != self.tunnel:
            return f"its route leads out of {link.name} and not of {self.tunnel}: nothing is sent there unencrypted"
        if not link.up or not out.up:
            return f"{link.name if out.up else out.name} is down"
        if len(link.mac) != _MAC_SIZE and not link.without_ethernet:
            return f"{link.name} is no Ethernet interface"
        return ""

    def _handover(self, link: EgressInterface, out: EgressInterface) -> str:
        """Why packets leave through TC, by the route's own interface; empty if XDP redirects them."""
        if link.vlan < 0 or out.parent:
            return f"{link.name} is no VLAN of 802.1Q directly on an interface"
        return self.targets.why_handover(out)


def _neighbour_request(kind: int, hop: Neighbour, *, use: int = 0, flags: int = 0) -> NetlinkRequest:
    ifindex, address = hop
    head = NDMSG.pack(_FAMILIES[len(address)], ifindex, 0, use)
    return NetlinkRequest(kind, head, {_NDA_DST: address}, flags)


def _state(answer: NetlinkReply) -> int:
    return int(NDMSG.unpack(answer.head)[2]) if answer.head else 0


def _route(address: bytes, answer: NetlinkReply) -> _Route | NextHop:
    """The route to another machine, or what there is in its place."""
    values = answer.attributes
    if answer.error or _RTA_OIF not in values:
        return NextHop(error="there is no route")
    if RTMSG.unpack(answer.head)[3] == _RTN_LOCAL and not ip_address(address).is_loopback:
        return THIS_MACHINE
    if RTMSG.unpack(answer.head)[3] != _RTN_UNICAST:
        return NextHop(error="the route does not lead to another machine")
    via = values.get(_RTA_VIA, b"")[2:]  # a router of the other IP version; the address family comes first
    mtu = attributes(values.get(_RTA_METRICS, b"")).get(_RTAX_MTU, b"")
    return _Route(number(values[_RTA_OIF]), values.get(_RTA_GATEWAY) or via or address, number(mtu))
