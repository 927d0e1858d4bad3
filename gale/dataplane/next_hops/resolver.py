"""Finds out how a node is reached: the kernel's route to it, and the MAC address of the next hop."""

import errno
from collections.abc import Iterable
from dataclasses import dataclass
from ipaddress import ip_address
from socket import AF_INET, AF_INET6

from gale.dataplane.encoding.address import plain
from gale.dataplane.encoding.links import hairpin_mac
from gale.dataplane.next_hops.egress import EgressTargets
from gale.dataplane.settings import DataplaneSettings
from gale.errors import DataplaneError
from gale.linux.netlink import constants as nl
from gale.linux.netlink.cards import XdpFeatures, accepts_redirects
from gale.linux.netlink.client import NetlinkReply, NetlinkRequest, NetlinkSocket
from gale.linux.netlink.interfaces import EgressInterface, has_ethernet, read_egress_interfaces
from gale.linux.netlink.messages import MAC_KNOWN, NDMSG, RTMSG, Neighbour, attributes, number
from gale.linux.netlink.routes import route_request, vrf_of
from gale.types import NextHopStatus

_CERTAIN = nl.NUD_REACHABLE | nl.NUD_PERMANENT

_FAMILIES = {4: AF_INET, 16: AF_INET6}  # by the length of an address
_MAC_SIZE = 6


@dataclass(frozen=True, slots=True)
class NextHop:
    """A NextHop says how one address of a node is reached, or why it cannot be."""

    neighbour: Neighbour = (0, b"")
    out: int = 0
    """Frames leave by the interface with this index. For a VLAN interface, that is its parent."""
    interface: str = ""
    """This is the name of that interface."""
    interface_mac: bytes = b""
    """This is the source address of frames."""
    mac: bytes | None = None
    """This is the destination address of frames. It is None while the kernel does not know it."""
    vlan: int = 0
    """This is the VLAN ID, or 0 if frames are not tagged."""
    mtu: int = 0
    """This is the size of the largest IP packet."""
    on_link: bool = False
    """This is true if the next hop is the node itself, and not a router."""
    error: str = ""
    """This says why nothing can be sent there. It is empty if all is well, or if only the MAC address is missing."""
    handover: str = ""
    """This says why packets reach the interface through TC. It is empty if XDP sends them."""
    other_interface: str = ""
    """This is the interface of the route, unless that is the private interface or a VLAN on it."""

    def can_receive_replies(self, settings: DataplaneSettings) -> bool:
        """Tell whether the program of the private interface can also run on `other_interface`, to receive replies
        there.

        That program reads Ethernet frames, and it would answer ARP for floating source addresses there. The
        public interface is excluded, because anybody could forge replies there.
        """
        elsewhere = self.other_interface not in ("", settings.public_interface)
        return elsewhere and bool(self.interface_mac) and not any(floating.source for floating in settings.floating)

    @property
    def is_reachable(self) -> bool:
        return self.mac is not None and not self.error

    def __str__(self) -> str:
        if self.error:
            return self.error
        if self == THIS_MACHINE:
            return "on this machine"
        text = "directly" if self.on_link else f"through {ip_address(self.neighbour[1])}"
        if self.mac is None:
            text += " at an unknown MAC address"
        elif self.mac:
            text += f" at {self.mac.hex(':')}"
        text += f", out of {self.interface}"
        if self.vlan:
            text += f", VLAN {self.vlan}"
        text += f", MTU {self.mtu}"
        if self.handover:
            text += f", through TC: {self.handover}"
        return text


THIS_MACHINE = NextHop(
    out=1,
    interface="lo",
    interface_mac=hairpin_mac(0),
    mac=hairpin_mac(0),
    mtu=0xFFFF,
    on_link=True,
    handover="the node is on this machine",
)


def describe_next_hop(address: str, next_hop: NextHop) -> NextHopStatus:
    """Describe the next hop of an address for operators."""
    if next_hop.error:
        return NextHopStatus(address, next_hop.error)
    return NextHopStatus(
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
    """A _Route is the kernel's route to one address."""

    ifindex: int
    hop: bytes
    """This is the address of the next hop."""
    mtu: int
    """This is 0 if the route has no MTU of its own."""


class Resolver:
    """A Resolver asks the kernel for routes and neighbours, and makes it discover missing MAC addresses.

    The kernel only discovers the neighbours that it sends to itself. XDP bypasses it, so gale has to ask for each next
    hop.
    """

    def __init__(self, targets: EgressTargets | None = None, private: str = "", sources: Iterable[str] = ()) -> None:
        """`sources` are this machine's addresses on the `private` interface. `ip rule` may choose routes by them."""
        self._private = private
        self._sources = [plain(source) for source in sources]
        self.targets = targets or EgressTargets()
        self.tunnel = private if private and not has_ethernet(private) else ""
        """This is the name of the private interface if it is a tunnel such as WireGuard. Nodes are then only reached
        through it, because another route would send clients' packets unencrypted.
        """
        self._kernel = NetlinkSocket()
        self._features = XdpFeatures()
        self._links: dict[int, EgressInterface | None] = {}
        self._origin: tuple[dict[int, bytes], int] | None = None
        self.full = False
        """This is true if the kernel's neighbour table was full at the last request."""

    def close(self) -> None:
        self._kernel.close()
        self._features.close()

    def forget_links(self) -> None:
        """Drop the cached interfaces, so that the kernel is asked for them again."""
        self._links.clear()
        self._origin = None

    def have_features_changed(self) -> bool:
        """Return whether an interface has begun or ceased to accept redirected frames, which causes no link event."""
        links = filter(None, self._links.values()) if self.targets.native else ()
        return any(link.card.accepts_redirects != accepts_redirects(self._features.of(link.index)) for link in links)

    def link(self, index: int) -> EgressInterface | None:
        """Return the interface with this index, or None if it is gone."""
        if index not in self._links:
            self._links[index] = read_egress_interfaces(self._kernel, self._features, [index]).get(index)
        return self._links[index]

    def resolve(self, nodes: Iterable[str], with_macs: bool = True) -> dict[str, NextHop]:
        """Return the next hop of each address. Raises DataplaneError if the kernel does not answer."""
        addresses = list(nodes)
        try:
            routes = dict(zip(addresses, self._routes(addresses), strict=True))
            usable = (route for route in routes.values() if isinstance(route, _Route))
            hops = list(dict.fromkeys((route.ifindex, route.hop) for route in usable))
            macs = dict(zip(hops, self.macs(hops), strict=True)) if with_macs else {}
            next_hops = {}
            for node, route in routes.items():
                if isinstance(route, _Route):
                    next_hops[node] = self._next_hop(node, route, macs.get((route.ifindex, route.hop)))
                else:
                    next_hops[node] = route
            return next_hops
        except OSError as error:
            raise DataplaneError(f"the routes to nodes cannot be read from the kernel: {error}") from error

    def _routes(self, nodes: list[str]) -> list[_Route | NextHop]:
        if self._origin is None:
            self._origin = self._find_origin()
        sources, vrf = self._origin
        requests = [route_request(address, sources.get(len(address), b""), vrf) for address in map(plain, nodes)]
        replies = self._kernel.ask_all(requests)
        return [_route(request.attributes[nl.RTA_DST], reply) for request, reply in zip(requests, replies, strict=True)]

    def _find_origin(self) -> tuple[dict[int, bytes], int]:
        """Return the source addresses by their length in bytes, and the VRF of the private interface.

        A source that the machine has lost is left out, because l2 and l3 can forward without it.
        """
        vrf = vrf_of(self._kernel, self._private) if self._private else 0
        replies = self._kernel.ask_all([route_request(source, source, vrf) for source in self._sources])
        return {
            len(source): source for source, reply in zip(self._sources, replies, strict=True) if not reply.error
        }, vrf

    def macs(self, hops: list[Neighbour]) -> list[bytes | None]:
        """Return the MAC address of each neighbour, or None where the kernel does not know it.

        This also makes the kernel discover the unknown ones, and verify those that it has not used recently.
        """
        replies = self._kernel.ask_all([_neighbour_request(nl.RTM_GETNEIGH, hop) for hop in hops])
        states = [_state(reply) for reply in replies]
        self._solicit([hop for hop, state in zip(hops, states, strict=True) if not state & _CERTAIN])
        return [
            reply.attributes.get(nl.NDA_LLADDR) if state & MAC_KNOWN else None
            for reply, state in zip(replies, states, strict=True)
        ]

    def _solicit(self, hops: list[Neighbour]) -> None:
        """Make the kernel send ARP requests or neighbour solicitations for these neighbours."""
        flags = nl.NLM_F_ACK | nl.NLM_F_REPLACE | nl.NLM_F_CREATE
        replies = self._kernel.ask_all(
            [_neighbour_request(nl.RTM_NEWNEIGH, hop, use=nl.NTF_USE, flags=flags) for hop in hops]
        )
        self.full = any(reply.error == errno.ENOBUFS for reply in replies)

    def rediscover(self, neighbours: Iterable[Neighbour]) -> None:
        """Make the kernel discover these neighbours again now, because their MAC addresses are probably outdated.

        By itself it would notice within a minute. Permanent entries, which operators have set, stay as they are. It
        raises DataplaneError if the kernel does not answer.
        """
        hops = list(neighbours)
        try:
            replies = self._kernel.ask_all([_neighbour_request(nl.RTM_GETNEIGH, hop) for hop in hops])
            states = zip(hops, map(_state, replies), strict=True)
            stale = [hop for hop, state in states if not state & (nl.NUD_NOARP | nl.NUD_PERMANENT)]
            self._kernel.ask_all([_neighbour_request(nl.RTM_DELNEIGH, hop, flags=nl.NLM_F_ACK) for hop in stale])
            self._solicit(stale)
        except OSError as error:
            raise DataplaneError(f"the kernel's neighbour entries cannot be refreshed: {error}") from error

    def _next_hop(self, node: str, route: _Route, mac: bytes | None) -> NextHop:
        """Combine a route, its interface and the neighbour's MAC address into a next hop."""
        link = self.link(route.ifindex)
        out = self.link(link.parent) if link and link.parent else link
        if not link or not out:
            return NextHop(error="its interface is gone")
        error = self.why_unusable(link, out)
        handover = "" if error else self._handover(link, out)
        other_interface = "" if error or self._private in ("", link.name, out.name) else link.name
        if handover:
            out = link
        if link.without_ethernet:
            mac = b""
        elif not mac or len(mac) != _MAC_SIZE:
            mac = None
        return NextHop(
            neighbour=(route.ifindex, route.hop),
            out=out.index,
            interface=out.name,
            interface_mac=link.mac,
            mac=mac,
            vlan=0 if handover else link.vlan,
            mtu=min(route.mtu or link.mtu, link.mtu),
            on_link=route.hop == plain(node),
            error=error,
            handover=handover,
            other_interface=other_interface,
        )

    def why_unusable(self, link: EgressInterface, out: EgressInterface) -> str:
        """Return why nothing can be sent by a route, or an empty string if it works.

        `link` is the interface of the route, and `out` is the one by which frames leave.
        """
        if self.tunnel and link.name != self.tunnel:
            return f"its route uses {link.name} instead of {self.tunnel}, and gale sends nothing there unencrypted"
        if not link.up or not out.up:
            return f"{link.name if out.up else out.name} is down"
        if len(link.mac) != _MAC_SIZE and not link.without_ethernet:
            return f"{link.name} is not an Ethernet interface"
        return ""

    def _handover(self, link: EgressInterface, out: EgressInterface) -> str:
        """Return why packets must leave through TC on the route's own interface, or an empty string if XDP sends
        them.
        """
        if link.vlan < 0 or out.parent:
            return f"{link.name} is not a single 802.1Q VLAN directly on an interface"
        return self.targets.why_handover(out)


def _neighbour_request(kind: int, hop: Neighbour, *, use: int = 0, flags: int = 0) -> NetlinkRequest:
    ifindex, address = hop
    head = NDMSG.pack(_FAMILIES[len(address)], ifindex, 0, use)
    return NetlinkRequest(kind, head, {nl.NDA_DST: address}, flags)


def _state(reply: NetlinkReply) -> int:
    return int(NDMSG.unpack(reply.head)[2]) if reply.head else 0


def _route(address: bytes, reply: NetlinkReply) -> _Route | NextHop:
    """Return the route in the kernel's reply if it leads to another machine, and otherwise the final NextHop."""
    values = reply.attributes
    if reply.error or nl.RTA_OIF not in values:
        return NextHop(error="there is no route")
    if RTMSG.unpack(reply.head)[3] == nl.RTN_LOCAL and not ip_address(address).is_loopback:
        return THIS_MACHINE
    if RTMSG.unpack(reply.head)[3] != nl.RTN_UNICAST:
        return NextHop(error="the route does not lead to another machine")
    # This is a gateway of the other IP version, after two bytes for its address family.
    via = values.get(nl.RTA_VIA, b"")[2:]
    mtu = attributes(values.get(nl.RTA_METRICS, b"")).get(nl.RTAX_MTU, b"")
    return _Route(number(values[nl.RTA_OIF]), values.get(nl.RTA_GATEWAY) or via or address, number(mtu))
