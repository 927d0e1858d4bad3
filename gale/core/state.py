"""The replicated state. Load balancers that have applied the same log have equal states.

States are immutable; apply.py makes the next one. Times are milliseconds since 1970-01-01 UTC by the proposers' clocks.
"""

from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from gale.core.shared import Service, SharedConfig, differences
from gale.core.slots import SlotTable
from gale.core.versions import Version, parse_version
from gale.core.view import Addresses, View

MAX_NODES = 16_383  # node numbers, from 1 to this, index the kernel's node table
MAX_TRANSITIONS = 1_000  # the newest ones are kept for operators; they take two mebibytes at most
SLOW_START_STEPS = 10  # in which a node that begins to route gets its share of a service with slow_start


class Phase(StrEnum):
    JOINING = "joining"
    ROUTING = "routing"
    DRAINING = "draining"
    FAILED = "failed"
    BANNED = "banned"
    LEFT = "left"

    @property
    def forwards(self) -> bool:
        """Whether packets may reach a node in this phase: of all flows when routing, of old ones when draining."""
        return self in FORWARDING


FORWARDING = (Phase.ROUTING, Phase.DRAINING)


@dataclass(frozen=True, slots=True)
class NodeInfo:
    """What a node says of itself."""

    id: str  # its name
    address: str
    weight: int = 1
    services: tuple[str, ...] = ()  # if empty, all
    reports_to: int = 1  # number of load balancers that it sends checks to
    address6: str = ""  # empty: it has no IPv6 address
    leaving: bool = False  # it is about to stop, and wants no new flows
    agentless: bool = False  # it runs nothing of gale's: load balancers check it, as [[node]] in lb.toml says
    backup: bool = False  # it gets new flows only while no other node of the service routes

    @property
    def addresses(self) -> tuple[str, ...]:
        """Its IPv4 address, and its IPv6 address if it has one."""
        return (self.address, self.address6) if self.address6 else (self.address,)

    def takes(self, service: Service, needs_address6: bool) -> bool:
        """Whether it can get flows of a service: it takes part in it, and has the addresses that it needs."""
        return (not self.services or service.name in self.services) and (bool(self.address6) or not needs_address6)

    def lacks(self, services: Iterable[Service]) -> str:
        """Why it gets no flows of a service in its list; empty if it gets flows of all."""
        if self.address6 and not self.services:
            return ""
        known = {service.name: service for service in services}
        unknown = [name for name in self.services if name not in known] if known else []
        kept = [
            name
            for name, service in known.items()
            if service.needs_address6 and not self.address6 and (not self.services or name in self.services)
        ]
        return "; ".join(
            [f"no service is called {', '.join(unknown)}: there are {', '.join(known)}"] * bool(unknown)
            + [f"it has no IPv6 address, which {', '.join(kept)} needs: it gets no flows of that"] * bool(kept)
        )


@dataclass(frozen=True, slots=True)
class Node:
    """A node as the cluster knows it."""

    info: NodeInfo
    number: int  # fixed until the node is forgotten
    phase: Phase = Phase.JOINING
    since_ms: int = 0  # when the phase began
    checks: Mapping[str, int] = field(default_factory=dict)  # load balancer -> checks passed in a row
    fails: int = 0
    banned_until_ms: int | None = None  # None: until an operator lifts the ban
    drained: bool = False  # by an operator; it stays so if the node fails and returns
    ordered_weight: int = 0  # set by an operator; 0: the node's own weight counts
    slow_start: Mapping[str, int] = field(default_factory=dict)  # service -> step that it is at; missing: the last

    @property
    def stopping(self) -> str:
        """A text for operators if the node drains because it is about to stop; else empty."""
        if not self.info.leaving or self.phase is not Phase.DRAINING:
            return ""
        return "it is no longer in lb.toml" if self.info.agentless else "its gale-node was told to stop"

    @property
    def rests(self) -> bool:
        """Whether it gets no new flows, by an operator's command or by its own request."""
        return self.drained or self.info.leaving

    @property
    def weight(self) -> int:
        """Its share of new flows, relative to other nodes."""
        return self.ordered_weight or self.info.weight


@dataclass(frozen=True, slots=True)
class LoadBalancer:
    """A load balancer as it announced itself."""

    address: str
    api: str  # "IP:PORT" of its management API
    version: str
    shared: SharedConfig
    alive: bool = True  # the leader is in contact with it
    members: tuple[str, ...] = ()  # its configured list of load balancers


@dataclass(frozen=True, slots=True)
class Reference:
    """The configuration in force: the leader's."""

    shared: SharedConfig
    enforced: bool  # the leader's enforce_single_configuration


@dataclass(frozen=True, slots=True)
class Floating:
    """Who holds a floating address (floating.py)."""

    holder: str = ""  # a load balancer; empty: nobody yet
    index: int = 0  # of the entry of the log that gave it: leases name it
    since_ms: int = 0
    to: str = ""  # the next holder, once this one releases it; empty: it stays
    cause: str = ""  # why it is to move
    ordered: bool = False  # an operator chose the holder, and `prefer` does not count


@dataclass(frozen=True, slots=True)
class MeshNode:
    """A node in gale's WireGuard network (mesh_members.py). Keys are public."""

    key: str  # empty: the node was expelled
    address: str
    next_key: str = ""  # the node has offered it, and does not use it yet


@dataclass(frozen=True, slots=True)
class Transition:
    """A change, as `gale-ctl events` shows it."""

    sequence: int
    time_ms: int
    subject: str
    before: str
    after: str
    cause: str
    who: str = ""  # the operator who gave the command, or the load balancer that proposed it
    index: int = 0  # of the entry in the log


@dataclass(frozen=True, slots=True)
class ClusterState:
    """The whole state."""

    clock_ms: int = 0  # the greatest time of any command so far; the state knows no other clock
    generation: int = 0  # of the forwarding view
    reference: Reference | None = None
    leader: str = ""  # the last load balancer that announced itself as leader; Raft knows the current one
    members: tuple[str, ...] = ()  # the list of load balancers in force (membership.py); empty at first
    proposers: Mapping[str, tuple[int, int]] = field(default_factory=dict)  # last epoch and sequence (sessions.py)
    forgotten_epoch: int = 0  # the greatest epoch of proposers that were removed
    load_balancers: Mapping[str, LoadBalancer] = field(default_factory=dict)  # by address
    nodes: Mapping[str, Node] = field(default_factory=dict)  # by name
    addresses: Mapping[str, tuple[str, ...]] = field(default_factory=dict)  # address -> names of nodes; an index
    tables: Mapping[str, SlotTable] = field(default_factory=dict)  # by service
    transitions: tuple[Transition, ...] = ()
    floating: Mapping[str, Floating] = field(default_factory=dict)  # by the floating address's name
    drained: frozenset[str] = frozenset()  # load balancers that take no floating address
    birth: str = ""  # identifies the log: when it began, and its first leader; empty if an older version began it
    secret: bytes = field(default=b"", repr=False)  # for the flow tables; empty until there are floating addresses
    mesh: Mapping[str, MeshNode] = field(default_factory=dict)  # by the node's name

    @property
    def shared(self) -> SharedConfig:
        return self.reference.shared if self.reference else SharedConfig()

    def too_old(self, since: Version) -> str:
        """Why something of this version must not enter the log yet; empty if it may."""
        for address, known in sorted(self.load_balancers.items()):
            if parse_version(known.version) < since:
                runs = f"load balancer {address} runs gale {known.version}"
                return f"{runs}, which does not know this order: upgrade it first"
        return ""

    def differs(self, address: str) -> str:
        """How a load balancer's configuration differs from the reference; empty if it does not."""
        announced = self.load_balancers.get(address)
        if announced is None or announced.shared == self.shared:
            return ""
        return differences(self.shared, announced.shared)

    def ignored(self, address: str) -> bool:
        """Whether a load balancer's reports do not count, because its configuration differs and one is enforced."""
        return self.reference is not None and self.reference.enforced and bool(self.differs(address))

    def voters(self) -> frozenset[str]:
        """The load balancers whose opinion counts: alive and not ignored."""
        return frozenset(a for a, lb in self.load_balancers.items() if lb.alive and not self.ignored(a))

    def weights(self, service: str, without: Container[str] = ()) -> Mapping[int, int]:
        """Node number -> weight of the nodes that take new flows of a service. Backups do if nobody else is there."""
        configured = next((candidate for candidate in self.shared.services if candidate.name == service), None)
        if configured is None:
            return {}
        routing, needs = Phase.ROUTING, configured.needs_address6  # looked up once, not for each of 10,000 nodes
        weights, backups = dict[int, int](), dict[int, int]()
        for name, node in self.nodes.items():
            if node.phase is routing and (info := node.info).takes(configured, needs) and name not in without:
                weight = node.ordered_weight or info.weight
                if configured.slow_start_ms:
                    weight *= node.slow_start.get(service, SLOW_START_STEPS)
                (backups if info.backup else weights)[node.number] = weight
        return weights or backups

    def view(self) -> View:
        """What the kernel's maps must hold."""
        nodes = {
            node.number: Addresses(node.info.address, node.info.address6)
            for node in self.nodes.values()
            if node.phase in FORWARDING
        }
        return View(self.generation, nodes, {name: table.owners for name, table in self.tables.items()})
