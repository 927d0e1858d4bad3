"""What a machine must have to serve as a node of mode l2 and l3. Pure functions.

`needs` derives it from the configuration that load balancers have sent, and from the state of the machine.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from ipaddress import ip_address

TCP = 20
IP = {4: 20, 6: 40}
"""Lengths of headers, without options."""

ALL = "net/ipv4/conf/all/"
ARP_IGNORE, ARP_ANNOUNCE, RP_FILTER = f"{ALL}arp_ignore", f"{ALL}arp_announce", f"{ALL}rp_filter"
IGNORES = frozenset({1, 2, 3, 8})
"""Values of arp_ignore with which Linux answers no ARP request for addresses on loopback. By default it does, and would
take the service's address away from the load balancers. IPv6 needs no such setting."""
NOT_FOR_OTHERS, BEST_SOURCE = 1, 2
"""The values that gale-node sets for arp_ignore and arp_announce. The second keeps the service's address out of ARP
requests, from which neighbours would learn it."""
STRICT, LOOSE = 1, 2
"""Values of rp_filter. Strict drops clients' packets where the route to the client is another interface's."""

LOOPBACK = "lo"

SEGMENTS_MAX, LOAD_BALANCERS_MAX = 1024, 64
"""Sizes of the maps in bpf/decap.c."""


@dataclass(frozen=True, slots=True)
class OfferedService:
    """A service of one load balancer."""

    name: str
    addresses: tuple[str, ...]
    mode: str
    tunnel: int = 4
    """IP version of the tunnel's outer header: l3."""


@dataclass(frozen=True, slots=True)
class LoadBalancerConfig:
    """The configuration that one load balancer has sent last."""

    offers: tuple[OfferedService, ...] = ()
    """Its services."""
    addresses: tuple[str, ...] = ()
    """Its own addresses, from which its tunnels come."""

    @property
    def direct(self) -> tuple[OfferedService, ...]:
        """Services of mode l2 and l3. Others need no preparation."""
        return tuple(offer for offer in self.offers if offer.mode in ("l2", "l3"))


@dataclass(frozen=True, slots=True)
class SourceRoute:
    """The route to a load balancer."""

    interface: str
    source: str
    """This machine's address on the interface."""
    device: str = ""
    """The interface below, if the first one is a VLAN. Programs run there, because its driver sees the frames first."""


@dataclass(frozen=True, slots=True)
class Host:
    """The state of the machine."""

    loopback: bool = True
    """The loopback interface is up."""
    addresses: Mapping[str, str] = field(default_factory=dict)
    """Local address -> its interface."""
    without_arp: frozenset[str] = frozenset({"lo"})
    """Interfaces without ARP, such as loopback."""
    routes_to: Mapping[str, SourceRoute] = field(default_factory=dict)
    """Address of a load balancer -> the route there."""
    addresses6: Mapping[str, str] = field(default_factory=dict)
    """Interface -> its first lasting, global IPv6 address."""
    exits: frozenset[str] = frozenset()
    """Interfaces by which packets may leave to other machines."""
    mtus: Mapping[str, int] = field(default_factory=dict)
    """By interface."""
    settings: Mapping[str, int] = field(default_factory=dict)
    """Values of sysctls, by their path below /proc/sys."""
    clsact: frozenset[str] = frozenset()
    """Interfaces with a clsact qdisc, for TC programs."""
    programs: frozenset[tuple[str, str]] = frozenset()
    """Interface and name of each attached program of gale-node."""

    def address6(self) -> str:
        """The node's IPv6 address on the interface that leads to the load balancers; empty if there is none."""
        routes = sorted({route.interface for route in self.routes_to.values()})
        return next((self.addresses6[route] for route in routes if route in self.addresses6), "")

    def fits(self, setting: str, wanted: int) -> bool:
        """Whether the present value of a setting has the same effect as the wanted one."""
        now = self.settings.get(setting, 0)
        if setting == ARP_IGNORE:
            return now in IGNORES
        if setting == ARP_ANNOUNCE:
            return now >= wanted
        return max(now, self.settings.get(RP_FILTER, 0)) != STRICT


@dataclass(frozen=True, slots=True)
class Needs:
    """What the machine must have."""

    settings: Mapping[str, int] = field(default_factory=dict)
    """Sysctl -> its value, or one with the same effect."""
    addresses: frozenset[str] = frozenset()
    """Service addresses, on loopback."""
    tunnels: frozenset[str] = frozenset()
    """Interfaces on which tunnels arrive."""
    exits: frozenset[str] = frozenset()
    """Interfaces by which answers of mode l3 may leave."""
    load_balancers: frozenset[str] = frozenset()
    """Addresses from which tunnels come."""
    own: frozenset[str] = frozenset()
    """Addresses of this node to which tunnels come."""
    segments: Mapping[str, int] = field(default_factory=dict)
    """Service address of mode l3 -> largest TCP segment (MSS) that fits the tunnel."""
    obstacles: tuple[str, ...] = ()
    """Why the node cannot serve: a line for each reason."""


def needs(
    configs: Collection[LoadBalancerConfig], host: Host, address6: str = "", peers: Collection[str] = ()
) -> Needs:
    """The requirements of these load balancers together. `peers`: addresses of other load balancers."""
    peers = frozenset(peers).union(address for config in configs for address in config.addresses)
    offers = [offer for config in configs for offer in config.direct]
    obstacles = _obstacles(configs, offers, peers, host)
    addresses = frozenset(a for offer in offers for a in offer.addresses if not address_obstacle(offer, a, peers, host))
    if not addresses:
        return Needs(obstacles=obstacles)
    tunnelled = [offer for offer in offers if offer.mode == "l3"]
    senders = frozenset(a for each in configs for a in each.addresses if any(o.mode == "l3" for o in each.direct))
    routes = [host.routes_to[peer] for peer in sorted(peers) if peer in host.routes_to]
    arrivals = [route for sender, route in host.routes_to.items() if sender in senders and route.interface != LOOPBACK]
    interfaces = frozenset(route.interface for route in arrivals)
    return Needs(
        settings=_settings(addresses, {route.interface for route in routes} - {LOOPBACK}),
        addresses=addresses,
        tunnels=frozenset(route.device or route.interface for route in arrivals),
        exits=(host.exits | interfaces) if tunnelled else frozenset(),
        load_balancers=senders,
        own=frozenset([route.source for route in arrivals] + ([address6] if address6 else []))
        if arrivals
        else frozenset(),
        segments=_segments(tunnelled, addresses, min((host.mtus[name] for name in interfaces), default=0)),
        obstacles=obstacles,
    )


def address_obstacle(offer: OfferedService, address: str, peers: Collection[str], host: Host) -> str:
    """Why this machine cannot have this address of a service; empty if it can."""
    try:
        parsed = ip_address(address)
    except ValueError:
        return f"service {offer.name}: {address!r} is no IP address"
    if parsed.is_multicast or parsed.is_unspecified or parsed.is_loopback or parsed.is_link_local:
        return f"service {offer.name}: {address} cannot be the address of a service"
    if address in peers:
        return (
            f"service {offer.name}: {address} is a load balancer's own address, which this node must reach: give the"
            " service another, in public_interface.virtual_addresses"
        )
    interface = host.addresses.get(address)
    if interface is not None and interface not in host.without_arp:
        return f"service {offer.name}: {address} is on {interface}, which answers for it: take it off there"
    return ""


def _obstacles(
    configs: Collection[LoadBalancerConfig], offers: Iterable[OfferedService], peers: Collection[str], host: Host
) -> tuple[str, ...]:
    reasons = [address_obstacle(offer, address, peers, host) for offer in offers for address in offer.addresses]
    for each in configs:
        if each.direct and not any(peer in host.routes_to for peer in each.addresses):
            reasons.append(f"no route to {' and '.join(each.addresses) or 'a load balancer that tells no address'}")
    if not host.loopback and any(each.direct for each in configs):
        reasons.append(f"{LOOPBACK} is down: ip link set {LOOPBACK} up")
    if len(peers) > LOAD_BALANCERS_MAX:
        reasons.append(f"{len(peers)} addresses of load balancers: at most {LOAD_BALANCERS_MAX} are taken")
    if len({a for offer in offers for a in offer.addresses}) > SEGMENTS_MAX:
        reasons.append(f"more than {SEGMENTS_MAX} addresses of services")
    return tuple(dict.fromkeys(reason for reason in reasons if reason))


def _settings(addresses: Iterable[str], interfaces: Iterable[str]) -> dict[str, int]:
    if not any(ip_address(address).version == 4 for address in addresses):
        return {}
    loose = {f"net/ipv4/conf/{interface}/rp_filter": LOOSE for interface in sorted(interfaces)}
    return {ARP_IGNORE: NOT_FOR_OTHERS, ARP_ANNOUNCE: BEST_SOURCE, **loose}


def _segments(offers: Iterable[OfferedService], addresses: Collection[str], mtu: int) -> dict[str, int]:
    """The MTU towards the load balancers, less the headers of tunnel, IP and TCP."""
    segments: dict[str, int] = {}
    for offer in offers:
        for address in offer.addresses:
            if address in addresses:
                size = max(0, mtu - IP[offer.tunnel] - IP[ip_address(address).version] - TCP)
                segments[address] = min(size, segments.get(address, size))
    return segments
