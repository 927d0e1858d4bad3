"""Works out what a machine needs in order to serve as a node in modes l2 and l3. The functions here are pure.

`needs` derives that from the configurations that the load balancers have sent, and from the state of the machine.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from ipaddress import ip_address

from gale.core.config.tunnel_sources import read_prefixes

TCP = 20
IP = {4: 20, 6: 40}
"""These are the lengths of the headers without options."""

ALL = "net/ipv4/conf/all/"
ARP_IGNORE, ARP_ANNOUNCE, RP_FILTER = f"{ALL}arp_ignore", f"{ALL}arp_announce", f"{ALL}rp_filter"
IGNORES = frozenset({1, 2, 3, 8})
"""With these values of arp_ignore, Linux does not answer ARP requests for addresses on the loopback interface. By
default it does, and would take the service address away from the load balancers. IPv6 needs no such setting.
"""
ARP_IGNORE_OTHER_INTERFACES, ARP_ANNOUNCE_BEST_SOURCE = 1, 2
"""gale-node sets arp_ignore and arp_announce to these values. The second keeps the service address out of ARP requests,
from which neighbours would learn it.
"""
STRICT, LOOSE = 1, 2
"""These are values of rp_filter. STRICT drops a client's packets if the route back uses another interface."""

LOOPBACK = "lo"

SERVICE_ADDRESSES_MAX, LOAD_BALANCERS_MAX = 1024, 64
"""A node supports this many service addresses, and this many addresses of load balancers. These are the sizes of the
maps in bpf/node/decap.c.
"""


@dataclass(frozen=True, slots=True)
class OfferedService:
    """An OfferedService is a service as one load balancer describes it."""

    name: str
    addresses: tuple[str, ...]
    mode: str
    tunnel: int = 4
    """In mode l3, this is the IP version of the tunnel's outer header."""


@dataclass(frozen=True, slots=True)
class LoadBalancerConfig:
    """A LoadBalancerConfig is the latest configuration that one load balancer has sent."""

    offers: tuple[OfferedService, ...] = ()
    addresses: tuple[str, ...] = ()
    """These are the load balancer's own addresses, which its tunnelled packets come from."""
    tunnel_sources: tuple[str, ...] = ()
    """They also come from these prefixes, once this node has confirmed them."""

    @property
    def valid_sources(self) -> tuple[str, ...]:
        """Return `tunnel_sources`, or nothing if they would admit too many senders or are otherwise invalid."""
        try:
            return read_prefixes(self.tunnel_sources)
        except ValueError:
            return ()

    @property
    def direct(self) -> tuple[OfferedService, ...]:
        """Return the services in modes l2 and l3. The others need no preparation."""
        return tuple(offer for offer in self.offers if offer.mode in ("l2", "l3"))


@dataclass(frozen=True, slots=True)
class RouteToLoadBalancer:
    """A RouteToLoadBalancer is this machine's route to a load balancer."""

    interface: str
    source: str
    """This is the machine's own address on the interface."""
    device: str = ""
    """If `interface` is a VLAN, this is the one below it. Programs run there, since its driver sees frames first."""


@dataclass(frozen=True, slots=True)
class Host:
    """A Host is a snapshot of everything about the machine that the preparation depends on."""

    loopback_up: bool = True
    """This is set if the loopback interface is up."""
    addresses: Mapping[str, str] = field(default_factory=dict)
    """This maps each local address to its interface."""
    without_arp: frozenset[str] = frozenset({"lo"})
    """These interfaces do not use ARP. The loopback interface is one of them."""
    routes_to: Mapping[str, RouteToLoadBalancer] = field(default_factory=dict)
    """This maps each address of a load balancer to the route there."""
    addresses6: Mapping[str, str] = field(default_factory=dict)
    """This maps each interface to its first stable, global IPv6 address."""
    exits: frozenset[str] = frozenset()
    """Packets for other machines may leave through these interfaces."""
    mtus: Mapping[str, int] = field(default_factory=dict)
    settings: Mapping[str, int] = field(default_factory=dict)
    """This holds the values of sysctls, by their path below /proc/sys."""
    clsact: frozenset[str] = frozenset()
    """These interfaces have a clsact qdisc, which TC programs need."""
    programs: frozenset[tuple[str, str]] = frozenset()
    """This holds the interface and the name of each attached program of gale-node."""
    unrouted: frozenset[str] = frozenset()
    """These addresses on the loopback interface have lost their local route."""

    def address6(self) -> str:
        """Return the node's IPv6 address on the interface that leads to the load balancers, or an empty string."""
        interfaces = sorted({route.interface for route in self.routes_to.values()})
        return next((self.addresses6[name] for name in interfaces if name in self.addresses6), "")

    def fits(self, setting: str, wanted: int) -> bool:
        """Return whether the current value of a sysctl has the same effect as the wanted one."""
        current = self.settings.get(setting, 0)
        if setting == ARP_IGNORE:
            return current in IGNORES
        if setting == ARP_ANNOUNCE:
            return current >= wanted
        return max(current, self.settings.get(RP_FILTER, 0)) != STRICT


@dataclass(frozen=True, slots=True)
class Needs:
    """Needs lists what the machine must have."""

    settings: Mapping[str, int] = field(default_factory=dict)
    """These sysctls must have the given values, or others with the same effect."""
    addresses: frozenset[str] = frozenset()
    """These service addresses must be on the loopback interface."""
    decap_interfaces: frozenset[str] = frozenset()
    """Tunnelled packets arrive on these interfaces."""
    exits: frozenset[str] = frozenset()
    """Replies in mode l3 may leave through these interfaces."""
    load_balancers: frozenset[str] = frozenset()
    """Tunnelled packets may come from these addresses."""
    tunnel_sources: frozenset[str] = frozenset()
    """They may also come from these prefixes."""
    own: frozenset[str] = frozenset()
    """Tunnelled packets may be sent to these addresses of the node."""
    mss_by_address: Mapping[str, int] = field(default_factory=dict)
    """This maps each service address in mode l3 to the largest TCP segment (MSS) that fits the tunnel."""
    obstacles: tuple[str, ...] = ()
    """There is one line for each reason why the node cannot serve."""


def needs(
    configs: Collection[LoadBalancerConfig], host: Host, address6: str = "", peers: Collection[str] = ()
) -> Needs:
    """Return the combined needs of these load balancers. `peers` adds the addresses of other load balancers."""
    peers = frozenset(peers).union(address for config in configs for address in config.addresses)
    offers = [offer for config in configs for offer in config.direct]
    obstacles = _obstacles(configs, offers, peers, host)
    addresses = frozenset(
        address for offer in offers for address in offer.addresses if not address_obstacle(offer, address, peers, host)
    )
    if not addresses:
        return Needs(obstacles=obstacles)
    tunnelled = [offer for offer in offers if offer.mode == "l3"]
    tunnelling = [config for config in configs if any(offer.mode == "l3" for offer in config.direct)]
    senders = frozenset(address for config in tunnelling for address in config.addresses)
    routes = [host.routes_to[peer] for peer in sorted(peers) if peer in host.routes_to]
    arrivals = [route for sender, route in host.routes_to.items() if sender in senders and route.interface != LOOPBACK]
    interfaces = frozenset(route.interface for route in arrivals)
    own = {route.source for route in arrivals}
    if arrivals and address6:
        own.add(address6)
    return Needs(
        settings=_settings(addresses, {route.interface for route in routes} - {LOOPBACK}),
        addresses=addresses,
        decap_interfaces=frozenset(route.device or route.interface for route in arrivals),
        exits=(host.exits | interfaces) if tunnelled else frozenset(),
        load_balancers=senders,
        own=frozenset(own),
        mss_by_address=_mss_by_address(tunnelled, addresses, min((host.mtus[name] for name in interfaces), default=0)),
        obstacles=obstacles,
    )


def address_obstacle(offer: OfferedService, address: str, peers: Collection[str], host: Host) -> str:
    """Return why this machine cannot have this service address, or an empty string if it can."""
    try:
        parsed = ip_address(address)
    except ValueError:
        return f"service {offer.name}: {address!r} is not an IP address"
    if parsed.is_multicast or parsed.is_unspecified or parsed.is_loopback or parsed.is_link_local:
        return f"service {offer.name}: {address} cannot be the address of a service"
    if address in peers:
        return (
            f"service {offer.name}: {address} is a load balancer's own address, which this node must reach: give the"
            " service another, in public_interface.virtual_addresses"
        )
    interface = host.addresses.get(address)
    if interface is not None and interface not in host.without_arp:
        return f"service {offer.name}: {address} is on {interface}, which answers ARP for it: remove it there"
    return ""


def _obstacles(
    configs: Collection[LoadBalancerConfig], offers: Iterable[OfferedService], peers: Collection[str], host: Host
) -> tuple[str, ...]:
    reasons = [address_obstacle(offer, address, peers, host) for offer in offers for address in offer.addresses]
    # An obstacle fails the node in the whole cluster, so a missing route to only some load balancers is none.
    has_route = any(peer in host.routes_to for peer in peers)
    for config in configs:
        if config.direct and not (config.addresses and has_route):
            reasons.append(f"no route to {' and '.join(config.addresses) or 'a load balancer that sent no address'}")
    if not host.loopback_up and any(config.direct for config in configs):
        reasons.append(f"{LOOPBACK} is down: ip link set {LOOPBACK} up")
    if len(peers) > LOAD_BALANCERS_MAX:
        reasons.append(f"the load balancers have {len(peers)} addresses: at most {LOAD_BALANCERS_MAX} are supported")
    if len({address for offer in offers for address in offer.addresses}) > SERVICE_ADDRESSES_MAX:
        reasons.append(f"more than {SERVICE_ADDRESSES_MAX} addresses of services")
    return tuple(dict.fromkeys(reason for reason in reasons if reason))


def _settings(addresses: Iterable[str], interfaces: Iterable[str]) -> dict[str, int]:
    """Return the sysctls for these service addresses. `interfaces` are those that lead to the load balancers."""
    if not any(ip_address(address).version == 4 for address in addresses):
        return {}
    loose = {f"net/ipv4/conf/{interface}/rp_filter": LOOSE for interface in sorted(interfaces)}
    return {ARP_IGNORE: ARP_IGNORE_OTHER_INTERFACES, ARP_ANNOUNCE: ARP_ANNOUNCE_BEST_SOURCE, **loose}


def _mss_by_address(offers: Iterable[OfferedService], addresses: Collection[str], mtu: int) -> dict[str, int]:
    """Return the MSS for each address: the MTU towards the load balancers, less the tunnel, IP and TCP headers."""
    mss_by_address: dict[str, int] = {}
    for offer in offers:
        for address in offer.addresses:
            if address in addresses:
                size = max(0, mtu - IP[offer.tunnel] - IP[ip_address(address).version] - TCP)
                mss_by_address[address] = min(size, mss_by_address.get(address, size))
    return mss_by_address
