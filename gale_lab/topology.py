"""Describes the machines of a lab, with their namespaces, interfaces, addresses and routes, as pure values."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum

from gale.errors import ConfigError, LabError

MTU = 1500
CLIENTS_PORT = 8080
NODE_HTTP_PORT = 80
API_PORT = 5555
LOAD_BALANCERS_MAX = 7
NODES_MAX = 100
PREFIX_PATTERN = re.compile(r"[a-z][a-z0-9-]{0,20}")
VIRTUAL = 9  # Virtual addresses are in 10.77.9.0/24 and fd77:9::/64.
FLOATING_HOST, SOURCE_HOST = 50, 51


class UnknownInstanceError(LabError):
    """This error is raised for a name that no instance of the lab has."""

    exit_code = 2


class InstanceRole(StrEnum):
    """An InstanceRole is the kind of machine that an instance simulates."""

    LOAD_BALANCER = "load-balancer"
    NODE = "node"
    CLIENT = "client"
    ROUTER = "router"


class Segment(StrEnum):
    """A Segment is one layer-2 network of a lab, which is a bridge in the switch's namespace.

        client                       operator (the switch itself)
          │ public 10.77.1.200         │ private 10.77.2.1
    ══════╪══ bridge "public" ══    ═══╪═ bridge "private" ═══════
          │ 10.77.1.10 …               │ 10.77.2.10 …    │ 10.77.2.100 …
        lb-0 … lb-6 ───────────────────┘                node-0 … node-99
    """

    PUBLIC = "public"
    PRIVATE = "private"
    NODES = "nodes"
    FAR = "far"
    MIDDLE = "middle"
    UNDERLAY = "underlay"
    EAST = "east"
    WEST = "west"

    @property
    def number(self) -> int:
        """Return the number that identifies the segment in its addresses, such as 2 in 10.77.2.0/24."""
        return list(Segment).index(self) + 1


def address(net: int, host: int, version: int = 4) -> str:
    """Return the address of a host on a numbered network. Every IPv4 address has an IPv6 counterpart."""
    return f"10.77.{net}.{host}" if version == 4 else f"fd77:{net}::{host}"


def network(net: int, version: int = 4) -> str:
    return f"10.77.{net}.0/24" if version == 4 else f"fd77:{net}::/64"


PREFIX_LENGTHS = {4: 24, 6: 64}
OPERATOR_HOST = 1
OPERATOR_ADDRESS = address(Segment.PRIVATE.number, OPERATOR_HOST)  # gale-ctl and the watcher connect from here.
CLIENT_HOST = 200
ROUTER_HOST = 254
GATE_NEAR_HOST, GATE_FAR_HOST = 2, 1
SITE_ROUTER_HOSTS = (251, 252)
REMOTE = (Segment.EAST, Segment.WEST)
MANAGEMENT, MANAGEMENT_HOST = "management", 30


@dataclass(frozen=True, slots=True)
class Link:
    """A Link is one interface of an instance. `host` is the last part of its address on the segment."""

    interface: str
    segment: Segment
    host: int

    def address(self, version: int = 4) -> str:
        return address(self.segment.number, self.host, version)


@dataclass(frozen=True, slots=True)
class Route:
    """A Route is a static route. A non-zero `advmss` is the TCP MSS to advertise instead of the interface's."""

    network: str
    gateway: str
    advmss: int = 0


@dataclass(frozen=True, slots=True)
class Instance:
    """An Instance is one machine of the lab.

    For a load balancer, `serves` pairs each IP version with the address that clients connect to.
    """

    name: str
    role: InstanceRole
    namespace: str
    links: tuple[Link, ...]
    serves: tuple[tuple[int, str], ...] = ()

    def address(self, interface: str, version: int = 4) -> str | None:
        return next((link.address(version) for link in self.links if link.interface == interface), None)

    @property
    def public(self) -> str | None:
        """Return the IPv4 address of the public interface, or None if the instance has none."""
        return self.address("public")

    @property
    def private(self) -> str | None:
        return self.address("private")


def check_prefix(prefix: str) -> None:
    """Raise ConfigError unless the prefix is a plain word, as it becomes part of namespace and directory names."""
    if not PREFIX_PATTERN.fullmatch(prefix):
        raise ConfigError(f"prefix {prefix!r}: use up to 21 characters from a-z, 0-9 and -, starting with a letter")


@dataclass(frozen=True, slots=True)
class NetworkLayout:
    """A NetworkLayout says how the instances of a lab are connected."""

    ipv6: bool = False
    # Nodes reply directly to clients (modes l2 and l3), so they are on the public bridge as well.
    direct: bool = False
    # There is no public bridge. Clients, load balancers and nodes share the private one.
    one_arm: bool = False
    # Nodes are on a bridge of their own behind the instance `router`, which also leads to the clients.
    subnets: bool = False
    # Clients use 10.77.9.10 and up, one address per load balancer. Every load balancer has all of these on its loopback
    # interface and clients reach them through routes, so an address can be moved.
    virtual: bool = False
    # Clients use 10.77.9.50, which every load balancer announces to a routing daemon. There is also one floating source
    # address per load balancer.
    routed: bool = False
    # Clients use 10.77.1.50, which one load balancer holds at a time. In l4, nodes reply to 10.77.2.51.
    floating: bool = False
    # This is the MTU between the routers `gate-near` and `gate-far`, which lead to a second client, `far`. With 0,
    # these three instances do not exist.
    far_mtu: int = 0
    nodes_mtu: int = MTU
    # The private network is made of WireGuard tunnels over the bridge "underlay", whose MTU is `nodes_mtu`.
    wireguard: bool = False
    # The clients `east` and `west` are behind `router-0` and `router-1`. Load balancers have a management interface.
    site: bool = False
    # Load balancers may receive in XDP on their private links too, so frames arrive there with complete checksums.
    xdp: bool = False

    @property
    def versions(self) -> tuple[int, ...]:
        return (4, 6) if self.ipv6 else (4,)

    @property
    def front(self) -> Segment:
        """Return the segment on which clients reach the load balancers."""
        return Segment.PRIVATE if self.one_arm else Segment.PUBLIC

    def mtu(self, segment: Segment) -> int:
        mtus = {Segment.MIDDLE: self.far_mtu or MTU, Segment.NODES: self.nodes_mtu, Segment.UNDERLAY: self.nodes_mtu}
        return mtus.get(segment, MTU)

    def is_tunnel(self, segment: Segment) -> bool:
        """Return whether a segment consists of WireGuard tunnels instead of a bridge."""
        return self.wireguard and segment is Segment.PRIVATE


@dataclass(frozen=True, slots=True)
class Topology:
    """A Topology derives the instances of a lab, and their addresses, from its size and layout."""

    prefix: str = "gale"
    load_balancers: int = 3
    nodes: int = 3
    layout: NetworkLayout = NetworkLayout()

    def __post_init__(self) -> None:
        check_prefix(self.prefix)
        if not 1 <= self.load_balancers <= LOAD_BALANCERS_MAX:
            raise ConfigError(f"{self.load_balancers} load balancers: a lab has 1 to {LOAD_BALANCERS_MAX}")
        if not 1 <= self.nodes <= NODES_MAX:
            raise ConfigError(f"{self.nodes} nodes: a lab has 1 to {NODES_MAX}")

    @property
    def switch_namespace(self) -> str:
        return f"{self.prefix}-switch"

    def _instance(
        self, name: str, role: InstanceRole, *links: Link, serves: tuple[tuple[int, str], ...] = ()
    ) -> Instance:
        return Instance(name, role, f"{self.prefix}-{name}", links, serves)

    @property
    def lbs(self) -> tuple[Instance, ...]:
        return tuple(self._lb(number) for number in range(self.load_balancers))

    def _lb(self, number: int) -> Instance:
        host = 10 + number
        layout = self.layout
        sides = (Segment.PRIVATE,) if layout.one_arm else (Segment.PUBLIC, Segment.PRIVATE)
        net = VIRTUAL if layout.virtual or layout.routed else layout.front.number
        served = FLOATING_HOST if layout.floating or layout.routed else host
        serves = tuple((version, address(net, served, version)) for version in layout.versions)
        links = [Link(side, side, host) for side in (*sides, *self._underlay)]
        if layout.site:
            links.append(Link(MANAGEMENT, layout.front, MANAGEMENT_HOST + number))
        return self._instance(f"lb-{number}", InstanceRole.LOAD_BALANCER, *links, serves=serves)

    @property
    def _underlay(self) -> tuple[Segment, ...]:
        return (Segment.UNDERLAY,) if self.layout.wireguard else ()

    @property
    def node_instances(self) -> tuple[Instance, ...]:
        layout = self.layout
        segments = {"private": Segment.NODES if layout.subnets else Segment.PRIVATE}
        if layout.direct and not layout.one_arm and not layout.subnets:
            segments = {"public": Segment.PUBLIC, **segments}
        segments |= {str(segment): segment for segment in self._underlay}
        nodes = []
        for number in range(self.nodes):
            links = [Link(interface, segment, 100 + number) for interface, segment in segments.items()]
            nodes.append(self._instance(f"node-{number}", InstanceRole.NODE, *links))
        return tuple(nodes)

    @property
    def client(self) -> Instance:
        return self._instance("client", InstanceRole.CLIENT, Link(self.layout.front, self.layout.front, CLIENT_HOST))

    @property
    def routers(self) -> tuple[Instance, ...]:
        """Return the routers of a site. Each of them leads to all remote clients."""
        sides = (self.layout.front, *REMOTE)
        return tuple(
            self._instance(f"router-{number}", InstanceRole.ROUTER, *(Link(side, side, host) for side in sides))
            for number, host in enumerate(SITE_ROUTER_HOSTS if self.layout.site else ())
        )

    @property
    def remote_clients(self) -> tuple[Instance, ...]:
        """Return the clients behind a site's routers. Each has a network of its own."""
        sides = REMOTE if self.layout.site else ()
        return tuple(self._instance(str(side), InstanceRole.CLIENT, Link(side, side, CLIENT_HOST)) for side in sides)

    @property
    def usual_client(self) -> Instance:
        """Return the client that sends traffic by default. On a site, it is behind a router."""
        return (*self.remote_clients, self.client)[0]

    @property
    def senders(self) -> tuple[Instance, ...]:
        """Return the machines that are the last hop for clients' packets before a load balancer."""
        return (self.client, *self.routers, *(other for other in self.others if other.name == "gate-near"))

    @property
    def others(self) -> tuple[Instance, ...]:
        """Return the instances that `subnets` and `far_mtu` add: their routers, and the client `far`."""
        layout = self.layout
        instances = []
        if layout.subnets:
            sides = dict.fromkeys((layout.front, Segment.PRIVATE, Segment.NODES))
            instances.append(
                self._instance("router", InstanceRole.ROUTER, *(Link(side, side, ROUTER_HOST) for side in sides))
            )
        if layout.far_mtu:
            near = [Link(side, side, GATE_NEAR_HOST) for side in (layout.front, Segment.MIDDLE)]
            far = [Link(side, side, GATE_FAR_HOST) for side in (Segment.MIDDLE, Segment.FAR)]
            instances.append(self._instance("gate-near", InstanceRole.ROUTER, *near))
            instances.append(self._instance("gate-far", InstanceRole.ROUTER, *far))
            instances.append(self._instance("far", InstanceRole.CLIENT, Link(Segment.FAR, Segment.FAR, CLIENT_HOST)))
        return tuple(instances)

    @property
    def instances(self) -> tuple[Instance, ...]:
        return (*self.lbs, *self.node_instances, self.client, *self.others, *self.routers, *self.remote_clients)

    @property
    def segments(self) -> tuple[Segment, ...]:
        used = {link.segment for instance in self.instances for link in instance.links}
        return tuple(segment for segment in Segment if segment in used and not self.layout.is_tunnel(segment))

    @property
    def namespaces(self) -> tuple[str, ...]:
        return (self.switch_namespace, *(instance.namespace for instance in self.instances))

    @property
    def endpoints(self) -> tuple[str, ...]:
        """Return what clients connect to: one endpoint per load balancer, in order, or the one floating address."""
        return tuple(dict.fromkeys(endpoint(lb) for lb in self.lbs))

    @property
    def sources(self) -> tuple[str, ...]:
        """Return the private source addresses that belong to the floating address, one per IP version."""
        return self.source(0)

    def source(self, number: int) -> tuple[str, ...]:
        """Return the floating source addresses with this number, one per IP version."""
        host = SOURCE_HOST + number
        return tuple(address(Segment.PRIVATE.number, host, version) for version in self.layout.versions)

    @property
    def api_servers(self) -> tuple[str, ...]:
        """Return the API address of every load balancer, in order."""
        return tuple(api_server(lb) for lb in self.lbs)

    def port(self, instance: Instance, interface: str) -> str:
        """Return the name of the switch port behind an interface. For a tunnel, it is the port of the underlay."""
        below = Segment.UNDERLAY if self.layout.wireguard and interface == Segment.PRIVATE else interface
        return f"{instance.name}-{below[:3]}"

    def instance(self, name: str) -> Instance:
        for instance in self.instances:
            if instance.name == name:
                return instance
        raise UnknownInstanceError(
            f"no instance {name!r}; there are {', '.join(known.name for known in self.instances)}"
        )

    def routes(self, instance: Instance) -> Iterator[Route]:
        """Yield the routes that an instance needs in addition to those of its own segments."""
        for version in self.layout.versions:
            yield from self._routes(instance, version)

    def _routes(self, instance: Instance, version: int) -> Iterator[Route]:
        """Yield an instance's static routes for one IP version."""
        layout = self.layout
        everywhere = "0.0.0.0/0" if version == 4 else "::/0"
        front = layout.front.number
        nodes = Segment.NODES.number
        middle = Segment.MIDDLE.number
        near = instance.role in (InstanceRole.LOAD_BALANCER, InstanceRole.CLIENT, InstanceRole.ROUTER) or layout.direct
        match instance.name:
            case "east" | "west":  # Their routes depend on which routers are up, so site/routing.py sets them.
                return
            case "far":
                yield Route(everywhere, address(Segment.FAR.number, GATE_FAR_HOST, version))
                return
            case "gate-far":
                yield Route(everywhere, address(middle, GATE_NEAR_HOST, version))
                return
            case "gate-near":
                yield Route(network(Segment.FAR.number, version), address(middle, GATE_FAR_HOST, version))
                near = False
        if layout.virtual and instance in self.senders:
            for lb in self.lbs:
                yield self.virtual_route(lb, lb, version)
        if layout.routed and instance in (self.client, *self.routers):  # A routing daemon may replace this route later.
            yield self.virtual_route(self.lbs[0], self.lbs[0], version)
        if layout.subnets and instance.role is InstanceRole.LOAD_BALANCER:
            yield Route(network(nodes, version), address(Segment.PRIVATE.number, ROUTER_HOST, version))
        if layout.subnets and instance.role is InstanceRole.NODE:
            headers = 40 if version == 4 else 60
            advmss = MTU - headers if layout.nodes_mtu != MTU else 0
            yield Route(everywhere, address(nodes, ROUTER_HOST, version), advmss)
        elif layout.far_mtu and near:
            yield Route(network(Segment.FAR.number, version), address(front, GATE_NEAR_HOST, version))

    def virtual_route(self, lb: Instance, through: Instance, version: int) -> Route:
        """Return the route that sends the virtual address of `lb` to the load balancer `through`."""
        gateway = through.address(self.layout.front, version)
        return Route(f"{dict(lb.serves)[version]}/{32 if version == 4 else 128}", str(gateway))


def endpoint(lb: Instance, port: int = CLIENTS_PORT, version: int = 4) -> str:
    """Return the "IP:PORT" that the clients of a load balancer connect to."""
    served = dict(lb.serves)[version]
    return f"{served}:{port}" if version == 4 else f"[{served}]:{port}"


def api_server(lb: Instance) -> str:
    """Return the "IP:PORT" of a load balancer's API."""
    return f"{lb.private}:{API_PORT}"


def is_lab_namespace(prefix: str, namespace: str) -> bool:
    """Return whether a namespace has a name that a lab of this prefix would use, whatever the lab's size."""
    names = r"lb-\d+|node-\d+|client|switch|router|far|gate-far|gate-near"
    return re.fullmatch(rf"{re.escape(prefix)}-({names})", namespace) is not None
