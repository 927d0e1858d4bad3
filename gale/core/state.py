"""The replicated state. Load balancers that have applied the same log have equal states.

States are immutable; apply.py makes the next one. Times are milliseconds since 1970-01-01 UTC by the proposers' clocks.
"""

from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from gale.core.access.ban_table import BanTable
from gale.core.services.change import FILE, Change, Revision
from gale.core.services.check import TCP, Check
from gale.core.services.on_failure import after_failures
from gale.core.services.service import Member
from gale.core.shared_config import ANY_NODE, NodeRequirements, Service, SharedConfig, differences
from gale.core.slots import SlotTable
from gale.core.versions import MERGING_SINCE, Version, parse_version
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
    named_only: bool = False  # it takes part only in services that have it among their `nodes`

    @property
    def addresses(self) -> tuple[str, ...]:
        """Its IPv4 address, and its IPv6 address if it has one."""
        return (self.address, self.address6) if self.address6 else (self.address,)

    def takes(self, service: Service, needs_address6: bool) -> bool:
        """Whether it can get flows of a service: it takes part in it, and has the addresses that it needs."""
        if needs_address6 and not self.address6:
            return False
        return self.id in service.by_node or self.address in service.by_node or self.takes_implicitly(service)

    def takes_implicitly(self, service: Service) -> bool:
        """Whether it is a member of a service without `nodes`, apart from any entry in `more_nodes`."""
        serves = not self.named_only and (not self.services or service.name in self.services)
        return serves and service.takes_implicitly(self.id, self.address)

    def requirements(self, shared: SharedConfig) -> NodeRequirements:
        return shared.requirements(self.id, self.address, () if self.agentless else self.services)

    def why_not_in_all_services(self, services: Iterable[Service]) -> str:
        """Why it gets no flows of a service in its list; empty if it gets flows of all."""
        if self.address6 and not self.services:
            return ""
        known = {service.name: service for service in services}
        unknown = [name for name in self.services if name not in known] if known else []
        kept = [
            name
            for name, service in known.items()
            if service.needs_address6 and not self.address6 and self.takes(service, False)
        ]
        closed = [name for name in self.services if name in known and not self.takes(known[name], False)]
        return "; ".join(
            [f"no service is called {', '.join(unknown)}: there are {', '.join(known)}"] * bool(unknown)
            + [f"it has no IPv6 address, which {', '.join(kept)} needs: it gets no flows of that"] * bool(kept)
            + [f"it is not among the `nodes` of {', '.join(closed)}"] * bool(closed)
        )


UP, DRAIN, DOWN = "up", "drain", "down"  # results of a member's check
BLOCKED = "blocked"  # down, says the load balancer that forwards all its packets: the others cannot see that


@dataclass(frozen=True, slots=True)
class Votes:
    """On one check of a node."""

    by: Mapping[str, str] = field(default_factory=dict)  # load balancer -> its result
    result: str = ""  # of the majority; empty: none yet
    reason: str = ""  # of the last report that was not up


@dataclass(frozen=True, slots=True, order=True)
class Refusing:
    """Ports of services that a load balancer has found closed while a check fails (services/on_failure.py)."""

    load_balancer: str
    check: str  # its key, or MACHINE or AGENT
    ports: tuple[int, ...]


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
    slow_since_ms: Mapping[str, int] = field(default_factory=dict)  # service -> when it began, if later than the phase
    # Port of a member -> its number in the kernel. It outlives the member until it is needed, so open flows finish.
    ports: Mapping[int, int] = field(default_factory=dict)
    results: Mapping[str, Votes] = field(default_factory=dict)  # by the key of a member's check
    refusing: tuple[Refusing, ...] = ()
    keeps_flows: bool = False  # it has failed its check, and some of its open connections go on

    @property
    def has_flows(self) -> bool:
        """Whether open connections may still reach it."""
        return self.phase in FORWARDING or self.keeps_flows

    @property
    def numbers(self) -> tuple[int, ...]:
        return (self.number, *self.ports.values())

    @property
    def stop_reason(self) -> str:
        """A text for operators if the node drains because it is about to stop; else empty."""
        if not self.info.leaving or self.phase is not Phase.DRAINING:
            return ""
        return "it is no longer in lb.toml" if self.info.agentless else "its gale-node was told to stop"

    @property
    def wants_drain(self) -> bool:
        """Whether it gets no new flows, by an operator's command or by its own request."""
        return self.drained or self.info.leaving

    @property
    def weight(self) -> int:
        """Its share of new flows, relative to other nodes."""
        return self.ordered_weight or self.info.weight


class MemberState(NamedTuple):
    name: str  # "NODE" or "NODE:PORT"
    node: Node | None  # None: it has never passed a check
    number: int  # in the kernel; 0: none
    port: int
    weight: int
    backup: bool
    check: Check | None
    state: str  # a phase; or "unknown", "without IPv6", "without a number"
    key: str = ""  # of its check
    last_resort: bool = False  # it only waits for its port's first answer, and serves if nobody else does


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
    """The configuration in force: that of all owners, or before the first revision the leader's."""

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
    """A node in gale's WireGuard network (nodes.py). Keys are public."""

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
    bans: BanTable = field(default_factory=BanTable)  # of clients
    owners: Mapping[str, SharedConfig] = field(default_factory=dict)  # services/owners.py
    history: tuple[Revision, ...] = ()
    files: Mapping[str, str] = field(default_factory=dict)  # load balancer -> digest of its file, as last seen
    staged: Mapping[str, tuple[Change, ...]] = field(default_factory=dict)  # proposer -> first parts of a change
    failed: Mapping[str, frozenset[int]] = field(default_factory=dict)  # service -> members whose own check is down
    restoring: tuple[bytes, ...] = field(default=(), repr=False)  # the first pieces of a backup file (backup.py)

    @property
    def revision(self) -> int:
        """Return the number of the configuration's latest revision, or 0 while the log holds no configuration."""
        return self.history[-1].number if self.history else 0

    @property
    def config_in_log(self) -> bool:
        """Return whether the log holds the configuration, as it does once all load balancers run 0.4 or later.

        Until then the leader's lb.toml is in force, and the cluster behaves as legacy.py describes.
        """
        return bool(self.history)

    @property
    def file(self) -> SharedConfig:
        """The part of the configuration that comes from lb.toml."""
        return self.owners.get(FILE) or self.shared

    @property
    def enforced(self) -> bool:
        return self.reference is not None and self.reference.enforced

    def in_force(self, file: SharedConfig) -> SharedConfig:
        """What a load balancer with this file serves."""
        return self.shared if self.config_in_log else file

    @property
    def shared(self) -> SharedConfig:
        return self.reference.shared if self.reference else SharedConfig()

    def why_unsupported(self, since: Version, what: str = "this order") -> str:
        """Why something of this version must not enter the log yet; empty if it may."""
        for address, known in sorted(self.load_balancers.items()):
            if parse_version(known.version) < since:
                runs = f"load balancer {address} runs gale {known.version}"
                return f"{runs}, which does not know {what}: upgrade it first"
        return ""

    def differs(self, address: str) -> str:
        """How a load balancer's file differs from the one in force; empty if it does not, or if that is harmless.

        A file may lag behind if reloads merge it, and if no single configuration is enforced."""
        if (announced := self.load_balancers.get(address)) is None:
            return ""
        if self.config_in_log and not self.enforced and parse_version(announced.version) >= MERGING_SINCE:
            return ""
        digest = self.files.get(address)
        for shared in (self.file, self.shared):  # an exported file has the entries of all owners
            if announced.shared.hash == shared.hash and (digest is None or digest == shared.digest):
                return ""
        return (
            differences(announced.shared, self.file, ("in its file", "in the cluster"))
            or "[[node]]: its list is another one"
        )

    def ignored(self, address: str) -> bool:
        """Whether a load balancer's reports do not count, because its configuration differs and one is enforced."""
        announced = self.load_balancers.get(address)
        if not self.enforced or announced is None or announced.shared.hash == self.file.hash:
            return False
        # The leader's file may repeat entries of other owners.
        leader = self.load_balancers.get(self.leader) if self.config_in_log else None
        return leader is None or leader.shared.hash != announced.shared.hash

    def voters(self) -> frozenset[str]:
        """The load balancers whose opinion counts: alive and not ignored."""
        return frozenset(a for a, lb in self.load_balancers.items() if lb.alive and not self.ignored(a))

    def node_at(self, address: str) -> Node | None:
        """The node that has this address now, or had it last."""
        nodes = (self.nodes[name] for name in self.addresses.get(address, ()))
        return max(
            nodes, key=lambda node: (node.phase.forwards, node.phase is not Phase.LEFT, node.since_ms), default=None
        )

    def slot_owners(self, service: str) -> frozenset[int]:
        return self.tables[service].numbers if service in self.tables else frozenset()

    def members_of(self, service: Service, on: Node | None = None) -> list[MemberState]:
        """`on`: only those on this node."""
        nodes = () if service.nodes else (on,) if on else self.nodes.values()
        unnamed = [self._member(service, ANY_NODE, node) for node in nodes if node.info.takes_implicitly(service)]
        return unnamed + self._named_members(service, on)

    def _named_members(self, service: Service, on: Node | None = None) -> list[MemberState]:
        members, named = [], service.members
        if on:
            names = dict.fromkeys((on.info.id, on.info.address))
            named = tuple(member for name in names for member in service.by_node.get(name, ()))
        for member in named:
            node = self.nodes.get(member.node)
            if node is None or node.phase is Phase.LEFT:
                node = self.node_at(member.node) or node
            if on is None or node is on:
                members.append(self._member(service, member, node))
        return members

    def _member(self, service: Service, member: Member, node: Node | None) -> MemberState:
        port, own_port = member.port or service.target_port, service.own_port(member)
        if node is None:
            return MemberState(member.name, None, 0, port, member.weight or 1, member.backup, None, "unknown")
        info, state, last_resort = node.info, str(node.phase), False
        number, listed = node.ports.get(own_port, 0) if own_port else node.number, self.shared.listed.get(info.id)
        check, key = service.check_of(member, listed.member_check if listed else TCP if info.agentless else None) or (
            None,
            "",
        )
        result = node.results[key].result if key in node.results else ""
        drained = member.drain or (not own_port and service.drains(info.id, info.address))
        if not number or (not info.address6 and service.needs_address6):
            state = "without IPv6" if number else "without a number"
        elif (drained or result in (DRAIN, DOWN)) and node.phase.forwards:
            state = "failed" if result == DOWN else "draining"
        elif key and not result and node.phase is Phase.ROUTING and not service.is_presumed_healthy(member):
            # A member that serves goes on until its new check has a result.
            state = state if number in self.slot_owners(service.name) else "joining"
            last_resort = not (member.check or service.check)
        weight, backup = node.ordered_weight or member.weight or info.weight, member.backup or info.backup
        return MemberState(member.name or info.id, node, number, port, weight, backup, check, state, key, last_resort)

    def weights(self, service: str, without: Container[object] = ()) -> Mapping[int, int]:
        """Number -> weight of the members that take new flows of a service. Backups do if nobody else is there.
        `without`: names of nodes, and pairs of a name and a check's key."""
        configured = self.shared.by_name.get(service)
        return self.shares(configured, without)[0] if configured else {}

    def shares(self, service: Service, without: Container[object] = ()) -> tuple[Mapping[int, int], frozenset[int]]:
        """The weights, and the numbers of members that have failed on a node that forwards."""
        weights, backups, last_resort, failed = dict[int, int](), dict[int, int](), dict[int, int](), set[int]()
        members, needs = self._named_members(service), service.needs_address6
        slow, name = service.slow_start_ms, service.name
        for known in () if service.nodes else self.nodes.values():
            if known.phase in FORWARDING and (info := known.info).takes_implicitly(service):
                if needs and not info.address6:
                    continue
                if known.results or service.check or without or service.drains(info.id, info.address):
                    members.append(self._member(service, ANY_NODE, known))
                elif known.phase is Phase.ROUTING:  # the same, but quick enough for 10,000 nodes
                    step = known.slow_start.get(name, SLOW_START_STEPS) if slow else 1
                    (backups if info.backup else weights)[known.number] = (known.ordered_weight or info.weight) * step
        for member in members:
            node = member.node
            if node is None or node.info.id in without or (node.info.id, member.key) in without:
                continue
            weight = member.weight * (node.slow_start.get(name, SLOW_START_STEPS) if slow else 1)
            if member.state == "routing":
                (backups if member.backup else weights)[member.number] = weight
            elif member.last_resort and not member.backup:
                last_resort[member.number] = weight
            elif member.state == "failed" and node.phase.forwards:
                failed.add(member.number)
        return weights or backups or self._predecessors(service, members, without) or last_resort, frozenset(failed)

    def _predecessors(self, service: Service, members: list[MemberState], without: Container[object]) -> dict[int, int]:
        """When all members are replaced, the former ones serve until a new one has a result."""
        former = self.slot_owners(service.name) - {member.number for member in members}
        waiting = [each.state in ("unknown", "joining", "left") for each in members]
        # Former members have no check any more, and a check may be what picks the one writer.
        if not (former and service.members and (all(waiting) if service.check else any(waiting))):
            return {}
        nodes = (n for name, n in self.nodes.items() if n.phase.forwards and not n.drained and name not in without)
        return {number: 1 for node in nodes for number in former.intersection(node.numbers)}

    def view(self) -> View:
        """What the kernel's maps must hold."""
        staying, failed = after_failures(self.shared, self.nodes.values(), self.failed)
        nodes = {
            number: Addresses(node.info.address, node.info.address6, port)
            for node in self.nodes.values()
            if node.phase in FORWARDING or node.keeps_flows
            for port, number in ((0, node.number), *node.ports.items())
            if not node.keeps_flows or number in staying
        }
        return View(
            self.generation,
            nodes,
            {name: table.owners for name, table in self.tables.items()},
            failed=failed,
            bans=self.bans,
        )
