"""The machines of a lab, with their namespaces, interfaces and addresses, as pure values."""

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
VIRTUAL = 9
FLOATING_HOST, SOURCE_HOST = 50, 51


class UnknownInstanceError(LabError):
    exit_code = 2


class InstanceRole(StrEnum):
    LOAD_BALANCER = "load-balancer"
    NODE = "node"
    CLIENT = "client"
    ROUTER = "router"


class Segment(StrEnum):
    """A bridge and what it connects. All bridges are in the switch's namespace.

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
        return list(Segment).index(self) + 1


def address(net: int, host: int, version: int = 4) -> str:
    """Each IPv4 address has a twin of IPv6."""
    return f"10.77.{net}.{host}" if version == 4 else f"fd77:{net}::{host}"


def network(net: int, version: int = 4) -> str:
    return f"10.77.{net}.0/24" if version == 4 else f"fd77:{net}::/64"


PREFIX_LENGTHS = {4: 24, 6: 64}
OPERATOR_HOST = 1
OPERATOR_ADDRESS = address(Segment.PRIVATE.number, OPERATOR_HOST)  # gale-ctl and the watcher ask from here
CLIENT_HOST = 200
ROUTER_HOST = 254
GATE_NEAR_HOST, GATE_FAR_HOST = 2, 1
SITE_ROUTER_HOSTS = (251, 252)
REMOTE = (Segment.EAST, Segment.WEST)
MANAGEMENT, MANAGEMENT_HOST = "management", 30


@dataclass(frozen=True, slots=True)
class Link:
    """An interface of an instance, on a segment."""

    interface: str
    segment: Segment
    host: int

    def address(self, version: int = 4) -> str:
        return address(self.segment.number, self.host, version)


@dataclass(frozen=True, slots=True)
class Route:
    """`advmss`: what is announced instead of what the interface carries, 0: that."""

    network: str
    gateway: str
    advmss: int = 0


@dataclass(frozen=True, slots=True)
class Instance:
    """One machine of the lab. `serves`: the address that clients of a load balancer use, by IP version."""

    name: str
    role: InstanceRole
    namespace: str
    links: tuple[Link, ...]
    serves: tuple[tuple[int, str], ...] = ()

    def address(self, interface: str, version: int = 4) -> str | None:
        return next((link.address(version) for link in self.links if link.interface == interface), None)

    @property
    def public(self) -> str | None:
        """None where it has no such interface."""
        return self.address("public")

    @property
    def private(self) -> str | None:
        return self.address("private")


def check_prefix(prefix: str) -> None:
    """Names of namespaces and folders begin with it, so it is a plain word. Raises ConfigError."""
    if not PREFIX_PATTERN.fullmatch(prefix):
        raise ConfigError(f"prefix {prefix!r}: write up to 21 of a-z, 0-9 and -, a letter first")


@dataclass(frozen=True, slots=True)
class NetworkLayout:
    """How a lab is wired."""

    ipv6: bool = False
    # Nodes answer clients themselves (modes l2 and l3), so they are on the public bridge as well.
    direct: bool = False
    # There is no public bridge. Clients, load balancers and nodes share the private one.
    one_arm: bool = False
    # Nodes are on a bridge of their own, behind `router`, which also leads to the clients.
    subnets: bool = False
    # Clients use 10.77.9.10 …, one address for each load balancer. Every load balancer has all of them on loopback, and
    # routes lead there, so that an address can move.
    virtual: bool = False
    # Clients use 10.77.9.50, which every load balancer announces to a routing daemon. Beside it are sources for all.
    routed: bool = False
    # Clients use 10.77.1.50, which one load balancer at a time holds. Nodes of l4 answer to 10.77.2.51.
    floating: bool = False
    # The MTU between `gate-near` and `gate-far`, behind which is a second client, `far`. 0: there is none.
    far_mtu: int = 0
    nodes_mtu: int = MTU
    # The private network is a WireGuard one, over the bridge "underlay", which carries packets of `nodes_mtu`.
    wireguard: bool = False
    # The clients `east` and `west` are behind `router-0` and `router-1`. Load balancers have a management interface.
    site: bool = False

    @property
    def versions(self) -> tuple[int, ...]:
        return (4, 6) if self.ipv6 else (4,)

    @property
    def front(self) -> Segment:
        """Where load balancers and clients meet."""
        return Segment.PRIVATE if self.one_arm else Segment.PUBLIC

    def mtu(self, segment: Segment) -> int:
        mtus = {Segment.MIDDLE: self.far_mtu or MTU, Segment.NODES: self.nodes_mtu, Segment.UNDERLAY: self.nodes_mtu}
        return mtus.get(segment, MTU)

    def is_tunnel(self, segment: Segment) -> bool:
        """It has no bridge: its packets go through WireGuard."""
        return self.wireguard and segment is Segment.PRIVATE


@dataclass(frozen=True, slots=True)
class Topology:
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
        return tuple(self._lb(i) for i in range(self.load_balancers))

    def _lb(self, number: int) -> Instance:
        host, layout = 10 + number, self.layout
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
        return tuple(
            self._instance(f"node-{i}", InstanceRole.NODE, *(Link(name, on, 100 + i) for name, on in segments.items()))
            for i in range(self.nodes)
        )

    @property
    def client(self) -> Instance:
        return self._instance("client", InstanceRole.CLIENT, Link(self.layout.front, self.layout.front, CLIENT_HOST))

    @property
    def routers(self) -> tuple[Instance, ...]:
        """Of a site. Each leads to all remote clients."""
        sides = (self.layout.front, *REMOTE)
        return tuple(
            self._instance(f"router-{number}", InstanceRole.ROUTER, *(Link(side, side, host) for side in sides))
            for number, host in enumerate(SITE_ROUTER_HOSTS if self.layout.site else ())
        )

    @property
    def remote_clients(self) -> tuple[Instance, ...]:
        """Of a site. Each has a network of its own."""
        sides = REMOTE if self.layout.site else ()
        return tuple(self._instance(str(side), InstanceRole.CLIENT, Link(side, side, CLIENT_HOST)) for side in sides)

    @property
    def usual_client(self) -> Instance:
        """Sends the traffic, unless another client is named. On a site it is behind a router."""
        return (*self.remote_clients, self.client)[0]

    @property
    def senders(self) -> tuple[Instance, ...]:
        """The machines that hand clients' packets to load balancers."""
        return (self.client, *self.routers, *(other for other in self.others if other.name == "gate-near"))

    @property
    def others(self) -> tuple[Instance, ...]:
        """Routers, and the client behind two of them."""
        layout, made = self.layout, []
        if layout.subnets:
            sides = dict.fromkeys((layout.front, Segment.PRIVATE, Segment.NODES))
            made.append(
                self._instance("router", InstanceRole.ROUTER, *(Link(side, side, ROUTER_HOST) for side in sides))
            )
        if layout.far_mtu:
            near = [Link(side, side, GATE_NEAR_HOST) for side in (layout.front, Segment.MIDDLE)]
            far = [Link(side, side, GATE_FAR_HOST) for side in (Segment.MIDDLE, Segment.FAR)]
            made.append(self._instance("gate-near", InstanceRole.ROUTER, *near))
            made.append(self._instance("gate-far", InstanceRole.ROUTER, *far))
            made.append(self._instance("far", InstanceRole.CLIENT, Link(Segment.FAR, Segment.FAR, CLIENT_HOST)))
        return tuple(made)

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
        """What clients connect to: one per load balancer, in its order, or the floating address."""
        return tuple(dict.fromkeys(endpoint(lb) for lb in self.lbs))

    @property
    def sources(self) -> tuple[str, ...]:
        """The private addresses of the floating address."""
        return self.source(0)

    def source(self, number: int) -> tuple[str, ...]:
        host = SOURCE_HOST + number
        return tuple(address(Segment.PRIVATE.number, host, version) for version in self.layout.versions)

    @property
    def api_servers(self) -> tuple[str, ...]:
        """Where gale-ctl asks, one per load balancer, in its order."""
        return tuple(api_server(lb) for lb in self.lbs)

    def port(self, instance: Instance, interface: str) -> str:
        """The switch's port of an interface; for a tunnel, that of the interface below."""
        below = Segment.UNDERLAY if self.layout.wireguard and interface == Segment.PRIVATE else interface
        return f"{instance.name}-{below[:3]}"

    def instance(self, name: str) -> Instance:
        for instance in self.instances:
            if instance.name == name:
                return instance
        raise UnknownInstanceError(f"no instance {name!r}; there are {', '.join(i.name for i in self.instances)}")

    def routes(self, instance: Instance) -> Iterator[Route]:
        """What an instance must be told beside its own segments."""
        for version in self.layout.versions:
            yield from self._routes(instance, version)

    def _routes(self, instance: Instance, version: int) -> Iterator[Route]:
        layout, everywhere = self.layout, "0.0.0.0/0" if version == 4 else "::/0"
        front, nodes, middle = layout.front.number, Segment.NODES.number, Segment.MIDDLE.number
        near = instance.role in (InstanceRole.LOAD_BALANCER, InstanceRole.CLIENT, InstanceRole.ROUTER) or layout.direct
        match instance.name:
            case "east" | "west":  # their routes follow the routers: site/routing.py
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
        if layout.routed and instance in (self.client, *self.routers):  # until a routing daemon knows better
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
        """How clients reach the address that `lb` serves, when it is virtual."""
        gateway = through.address(self.layout.front, version)
        return Route(f"{dict(lb.serves)[version]}/{32 if version == 4 else 128}", str(gateway))


def endpoint(lb: Instance, port: int = CLIENTS_PORT, version: int = 4) -> str:
    """What clients of a load balancer connect to."""
    served = dict(lb.serves)[version]
    return f"{served}:{port}" if version == 4 else f"[{served}]:{port}"


def api_server(lb: Instance) -> str:
    """Where gale-ctl asks a load balancer."""
    return f"{lb.private}:{API_PORT}"


def is_lab_namespace(prefix: str, namespace: str) -> bool:
    """Whether a namespace bears a name that only a lab of this prefix gives, whatever its size was."""
    names = r"lb-\d+|node-\d+|client|switch|router|far|gate-far|gate-near"
    return re.fullmatch(rf"{re.escape(prefix)}-({names})", namespace) is not None
