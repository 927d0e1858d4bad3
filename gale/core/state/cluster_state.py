"""Defines the replicated state. Load balancers that have applied the same log have equal states.

States are immutable, and apply.py makes the next one. Times are milliseconds since 1970-01-01 UTC, by the proposers'
clocks. The types that describe a node are defined in nodes.py, and can be imported from here like the others.

The names of the dataclasses' fields are part of the snapshot format and of the digests that replicas compare, so they
cannot be renamed. Some are older than today's terms: a Transition is an event, `mesh` is the WireGuard network, `birth`
identifies the log, and `ordered` means that an operator asked for something.
"""

from collections import defaultdict
from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from gale.core.cluster.roster import Roster
from gale.core.cluster.signing_keys import SigningKeys
from gale.core.config.check import Check
from gale.core.config.config_change import FILE, Change, Revision
from gale.core.config.service import Member
from gale.core.config.shared_config import ANY_NODE, Service, SharedConfig, differences
from gale.core.forwarding.ban_table import BanTable
from gale.core.forwarding.slots import SlotTable
from gale.core.forwarding.view import Addresses, View, ipv6_table, service_of_table, table_for
from gale.core.state.nodes import BLOCKED as BLOCKED
from gale.core.state.nodes import DOWN as DOWN
from gale.core.state.nodes import DRAIN as DRAIN
from gale.core.state.nodes import UP as UP
from gale.core.state.nodes import Node as Node
from gale.core.state.nodes import NodeInfo as NodeInfo
from gale.core.state.nodes import Refusing as Refusing
from gale.core.state.nodes import Votes as Votes
from gale.core.state.on_failure import Awaited, after_failures
from gale.core.state.phase import FORWARDING as FORWARDING
from gale.core.state.phase import Phase as Phase
from gale.core.versions import IP_VERSIONS_SINCE, MERGING_SINCE, SOCKET_REPORTS_SINCE, Version, parse_version

MAX_NODES = 16_383  # Node numbers run from 1 to this, and index the kernel's node table.
MAX_TRANSITIONS = 1_000  # This many of the newest events are kept for operators. They take at most two mebibytes.
SLOW_START_STEPS = 10  # With slow_start, a node reaches its full share of a service in this many steps.


class MemberState(NamedTuple):
    """A MemberState describes one member of a service. It is derived from the state, and not stored."""

    name: str  # "NODE" or "NODE:PORT"
    node: Node | None  # This is None if the node has never passed a check.
    number: int  # its number in the kernel, or 0 if it has none
    port: int
    weight: int
    priority: int  # The healthy members with the lowest number get all new flows. Any number but 0 makes it a backup.
    check: Check | None
    state: str  # a phase, or "unknown", "without IPv4", "without IPv6" or "without a number"
    key: str = ""  # the key of its check
    last_resort: bool = False  # It only waits for the first probe of its port, and serves if no other member does.
    max_connections: int = 0  # This is 0 if it has no limit.


@dataclass(frozen=True, slots=True)
class LoadBalancer:
    """A LoadBalancer is a member of the cluster, as it has announced itself."""

    address: str
    api: str  # "IP:PORT" of its management API
    version: str
    shared: SharedConfig
    alive: bool = True  # The leader is in contact with it.
    members: tuple[str, ...] = ()  # its configured list of load balancers
    doubt: str = ""  # why it doubts its own health checks, if it does (health/electorate.py)


@dataclass(frozen=True, slots=True)
class Reference:
    """A Reference is the configuration in force: that of all owners, or the leader's before the first revision."""

    shared: SharedConfig
    enforced: bool  # the leader's enforce_single_configuration


@dataclass(frozen=True, slots=True)
class Floating:
    """Floating says which load balancer holds a floating address (floating/assignment.py)."""

    holder: str = ""  # This is empty while nobody holds it yet.
    index: int = 0  # This is the index of the log entry that made the assignment. Leases refer to it.
    since_ms: int = 0
    to: str = ""  # This is the next holder once the present one releases the address, or empty if no move is planned.
    cause: str = ""  # why it is to move
    ordered: bool = False  # An operator chose the holder, so `prefer` does not apply.


@dataclass(frozen=True, slots=True)
class MeshNode:
    """A MeshNode is a node in gale's WireGuard network, with its public keys (wireguard/nodes.py)."""

    key: str  # This is empty if the node was expelled.
    address: str
    next_key: str = ""  # The node has offered this key, but does not use it yet.


@dataclass(frozen=True, slots=True)
class JoinToken:
    """A JoinToken lets machines of one role join the cluster until it expires (admin/join_tokens.py)."""

    role: str  # "lb" or "node"
    digest: bytes = field(repr=False)  # the hash of its secret
    expires_ms: int


@dataclass(frozen=True, slots=True)
class Admission:
    """An Admission says which keys a name belongs to (admin/admissions.py)."""

    # This is a role and a name, or "token ID" for the load balancer that has used a token. A record called "authority"
    # says that a machine with the authority's key has left a hand-written list.
    name: str
    version: int = 0  # This increases with each change.
    keys: tuple[str, ...] = ()  # the hashes of public keys, with the newest last
    address: str = ""  # where the owner was recorded; without keys, the next caller from there gets the name
    revoked: tuple[str, ...] = ()  # its former keys
    closed: bool = False  # It was revoked once, so a certificate alone no longer vouches for it.


@dataclass(frozen=True, slots=True)
class Answer:
    """An Answer has the addresses that a host name stands for, each of which is a server (dns/tracking.py)."""

    addresses: tuple[str, ...] = ()  # in ascending order, with IPv4 first
    rotates: bool = False  # Each reply of DNS has only some of them.


@dataclass(frozen=True, slots=True)
class Choice:
    """A Choice overrides the order of a service's priorities (balancing/priorities.py)."""

    member: str = ""  # With `on_recovery = "stay"`, clients stay with this member and the others of its priority.
    priority: int = 0
    withheld: tuple[int, ...] = ()  # Members with these priorities get no slots.
    waiting: int | None = None  # This priority gets the clients when the leader stops waiting for other members.

    def __str__(self) -> str:
        settled = f"stays at priority {self.priority}" if self.priority else "follows priorities"
        return settled if self.waiting is None else "waits for checks"


@dataclass(frozen=True, slots=True)
class Transition:
    """A Transition is an event: one change of the state, as `gale-ctl events` shows it."""

    sequence: int
    time_ms: int
    subject: str
    before: str
    after: str
    cause: str
    who: str = ""  # the operator who gave the command, or the load balancer that proposed it
    index: int = 0  # the index of the log entry that caused it

    @property
    def identity(self) -> tuple[object, ...]:
        """Return what stays the same when an event from a time without a quorum enters the log."""
        return self.time_ms, self.subject, self.before, self.after, self.cause


@dataclass(frozen=True, slots=True)
class ClusterState:
    """ClusterState is the whole replicated state."""

    clock_ms: int = 0  # This is the greatest time in any command so far. The state has no other clock.
    generation: int = 0  # This increases with every change of the forwarding view.
    reference: Reference | None = None
    leader: str = ""  # This is the last load balancer that announced itself as the leader. Raft knows the current one.
    members: tuple[
        str, ...
    ] = ()  # This is the list of load balancers in force (cluster/membership.py). It is empty at first.
    # This has each proposer's last epoch and sequence number (replication/sessions.py).
    proposers: Mapping[str, tuple[int, int]] = field(default_factory=dict)
    forgotten_epoch: int = 0  # the greatest epoch of proposers that were removed
    load_balancers: Mapping[str, LoadBalancer] = field(default_factory=dict)  # by address
    nodes: Mapping[str, Node] = field(default_factory=dict)  # by name
    # This is an index from each address to the names of the nodes that have it.
    addresses: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    tables: Mapping[str, SlotTable] = field(default_factory=dict)  # by service, or by its view.ipv6_table
    transitions: tuple[Transition, ...] = ()
    floating: Mapping[str, Floating] = field(default_factory=dict)  # by the floating address's name
    drained: frozenset[str] = frozenset()  # load balancers that take no floating address
    # This identifies the log by its start time and first leader. It is empty if an older version started the log.
    birth: str = ""
    # This keys the hash of the flow tables. It is empty until there are floating addresses.
    secret: bytes = field(default=b"", repr=False)
    mesh: Mapping[str, MeshNode] = field(default_factory=dict)  # the WireGuard nodes, by name
    bans: BanTable = field(default_factory=BanTable)  # the bans of clients
    join_tokens: Mapping[str, JoinToken] = field(default_factory=dict)  # by id
    # each owner's part of the configuration (changes/owners.py)
    owners: Mapping[str, SharedConfig] = field(default_factory=dict)
    history: tuple[Revision, ...] = ()
    # This has the digest of the lb.toml that each load balancer loaded last.
    files: Mapping[str, str] = field(default_factory=dict)
    # This has the parts that each proposer has sent so far of a large change.
    staged: Mapping[str, tuple[Change, ...]] = field(default_factory=dict)
    # For each service, this has the numbers of the members whose own check is down.
    failed: Mapping[str, frozenset[int]] = field(default_factory=dict)
    restoring: tuple[bytes, ...] = field(default=(), repr=False)  # the first pieces of a backup file (backup.py)
    # If the cluster manages its list of load balancers, this is that list, and `members` has its addresses.
    roster: Roster = field(default_factory=Roster)
    revoked: frozenset[str] = frozenset()  # the keys of load balancers that were dropped from the roster
    answers: Mapping[str, Answer] = field(default_factory=dict)  # by host name
    signing: SigningKeys = field(default_factory=SigningKeys)
    choices: Mapping[str, Choice] = field(default_factory=dict)  # by service
    admissions: Mapping[str, Admission] = field(default_factory=dict)  # by name, in the order of their last change

    @property
    def revision(self) -> int:
        """Return the number of the configuration's latest revision, or 0 while the log holds no configuration."""
        return self.history[-1].number if self.history else 0

    @property
    def view_key(self) -> object:
        """Return a key for caches. The generation is not enough, because a private state counts its own."""
        return self.generation, self.tables

    @property
    def last_event(self) -> int:
        """Return the sequence number of the newest event."""
        return self.transitions[-1].sequence if self.transitions else 0

    @property
    def config_in_log(self) -> bool:
        """Return whether the log holds the configuration, as it does once all load balancers run 0.4 or later.

        Until then the leader's lb.toml is in force, and the cluster behaves as legacy.py describes.
        """
        return bool(self.history)

    @property
    def file(self) -> SharedConfig:
        """Return the part of the configuration that comes from lb.toml."""
        return self.owners.get(FILE) or self.shared

    @property
    def enforced(self) -> bool:
        """Return whether the leader has set `enforce_single_configuration`."""
        return self.reference is not None and self.reference.enforced

    def in_force(self, file: SharedConfig) -> SharedConfig:
        """Return the configuration that a load balancer with this file has to serve."""
        return self.shared if self.config_in_log else file

    @property
    def shared(self) -> SharedConfig:
        """Return the configuration in force."""
        return self.reference.shared if self.reference else SharedConfig()

    def why_unsupported(self, since: Version, what: str = "this command") -> str:
        """Return why a feature of version `since` must not enter the log yet, or an empty string if it may.

        `what` names the feature in the message.
        """
        for address, known in sorted(self.load_balancers.items()):
            if parse_version(known.version) < since:
                runs = f"load balancer {address} runs gale {known.version}"
                return f"{runs}, which does not know {what}: upgrade it first"
        return ""

    def differs(self, address: str) -> str:
        """Describe how a load balancer's file differs from the configuration in force, if that matters.

        The text is empty if the file is equal. It is also empty if the file may lag behind, which it may if reloads
        merge it and no single configuration is enforced.
        """
        if (announced := self.load_balancers.get(address)) is None:
            return ""
        if self.config_in_log and not self.enforced and parse_version(announced.version) >= MERGING_SINCE:
            return ""
        digest = self.files.get(address)
        for shared in (self.file, self.shared):  # An exported file has the entries of all owners.
            if announced.shared.hash == shared.hash and (digest is None or digest == shared.digest):
                return ""
        return (
            differences(announced.shared, self.file, ("in its file", "in the cluster"))
            or "[[node]]: its list of nodes differs"
        )

    def ignored(self, address: str) -> bool:
        """Return whether a load balancer's reports are ignored, because its configuration is not the enforced one."""
        announced = self.load_balancers.get(address)
        if not self.enforced or announced is None or announced.shared.hash == self.file.hash:
            return False
        # The leader's file may repeat entries of other owners.
        leader = self.load_balancers.get(self.leader) if self.config_in_log else None
        return leader is None or leader.shared.hash != announced.shared.hash

    @property
    def unanswered_hostnames(self) -> set[str]:
        """Return the configuration's host names that have never had an address."""
        return self.shared.written.hostnames.keys() - self.answers.keys()

    def voters(self) -> frozenset[str]:
        """Return the load balancers whose health reports count: those that are alive and not ignored."""
        return frozenset(
            address for address, lb in self.load_balancers.items() if lb.alive and not self.ignored(address)
        )

    def reports_to_all(self, node: Node) -> bool:
        """Return whether every load balancer gets the reports of a node's sockets, and needs no peer's pins."""
        return node.info.reports_to >= len(self.load_balancers) and not self.why_unsupported(SOCKET_REPORTS_SINCE)

    def node_at(self, address: str) -> Node | None:
        """Return the node that has this address now, or that had it last."""
        nodes = (self.nodes[name] for name in self.addresses.get(address, ()))
        return max(
            nodes, key=lambda node: (node.phase.forwards, node.phase is not Phase.LEFT, node.since_ms), default=None
        )

    def slot_owners(self, service: str) -> frozenset[int]:
        """Return the numbers of the members that get new flows of a service, over either IP version."""
        owners = self.tables[service].numbers if service in self.tables else frozenset()
        return owners | table6.numbers if (table6 := self.tables.get(ipv6_table(service))) else owners

    @property
    def separates_ip_versions(self) -> bool:
        """Return whether an l4 service with both IP versions uses members that have only one. Older versions do not."""
        return self.config_in_log and not self.why_unsupported(IP_VERSIONS_SINCE)

    def client_versions(self, service: Service) -> tuple[int, ...]:
        """Return the IP versions whose clients may get different members. 0 stands for all clients."""
        return (4, 6) if service.is_dual_stack_nat and self.separates_ip_versions else (0,)

    def missing_version(self, service: Service, info: NodeInfo) -> int:
        """Return the IP version without which a node gets no flows of a service at all, or 0 if it can get some."""
        if info.address6 not in ("", info.address):
            return 0
        own, other = (6, 4) if info.address6 else (4, 6)
        is_usable = own in service.node_versions and (not service.is_dual_stack_nat or self.separates_ip_versions)
        return 0 if is_usable else other

    def members_of(self, service: Service, on: Node | None = None) -> list[MemberState]:
        """Return the members of a service, or with `on` only those on that node."""
        nodes: Iterable[Node] = ()
        if not service.nodes:
            nodes = (on,) if on else self.nodes.values()
        unnamed = [self._member(service, ANY_NODE, node) for node in nodes if node.info.takes_implicitly(service)]
        return unnamed + self._named_members(service, on)

    def _named_members(self, service: Service, on: Node | None = None) -> list[MemberState]:
        """Return the members that a service lists in `nodes` or `more_nodes`."""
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
        """Work out a member's state from its node's phase, the result of its check and the configuration."""
        port, own_port = member.port or service.target_port, service.own_port(member)
        priority = member.priority or int(member.backup or (node is not None and node.info.backup))
        most = member.max_connections or service.max_connections
        if node is None:
            return MemberState(
                member.name, None, 0, port, member.weight or 1, priority, None, "unknown", "", False, most
            )
        info = node.info
        state = str(node.phase)
        last_resort = False
        number = node.ports.get(own_port, 0) if own_port else node.number
        check, key = service.check_of(member, info.default_check(self.shared)) or (None, "")
        result = node.results[key].result if key in node.results else ""
        drained = member.drain or (not own_port and service.drains(info.id, info.address))
        if not number:
            state = "without a number"
        elif missing := self.missing_version(service, info):
            state = f"without IPv{missing}"
        elif (drained or result in (DRAIN, DOWN)) and node.phase.forwards:
            state = "failed" if result == DOWN else "draining"
        elif key and not result and node.phase is Phase.ROUTING and not service.is_presumed_healthy(member):
            # A member that already has slots keeps them until its new check has a result.
            state = state if number in self.slot_owners(service.name) else "joining"
            last_resort = not (member.check or service.check)
        weight = node.ordered_weight or member.weight or info.weight
        name = member.name or info.id
        return MemberState(name, node, number, port, weight, priority, check, state, key, last_resort, most)

    def weights(self, table: str, without: Container[object] = ()) -> Mapping[int, int]:
        """Map the number of each member that takes new flows of a slot table to its weight.

        Only the healthy members with the best priority take flows. `without` leaves out nodes by their name.
        """
        service = self.shared.by_name.get(service_of_table(table))
        if service is None:
            return {}
        return self.shares(service, without, self.client_versions(service)[0 if table == service.name else -1])[0]

    def shares(
        self, service: Service, without: Container[object] = (), version: int = 0
    ) -> tuple[Mapping[int, int], frozenset[int]]:
        """Return the weights for one of `client_versions`, and the members that have failed on a healthy node."""
        by_priority = defaultdict[int, dict[int, int]](dict)
        last_resort: dict[int, int] = {}
        failed: set[int] = set()
        members = [
            member
            for member in self._named_members(service)
            if not version or member.node is None or member.node.info.address_for(version)
        ]
        # These are read once, because the loop below may run over 10,000 nodes.
        name, slow = service.name, service.slow_start_ms
        withheld = self.choices.get(name, Choice()).withheld
        needs6 = version == 6 or (not version and service.mode == "l4" and 6 in service.node_versions)
        needs4 = version == 4 or (not version and (service.is_dual_stack_nat or 6 not in service.node_versions))
        for known in () if service.nodes else self.nodes.values():
            if known.phase in FORWARDING and (info := known.info).takes_implicitly(service):
                if (needs6 and not info.address6) or (needs4 and info.address == info.address6):
                    continue
                if known.results or service.check or without or service.drains(info.id, info.address):
                    members.append(self._member(service, ANY_NODE, known))
                elif known.phase is Phase.ROUTING:  # This shortcut gives the same result as `_member`, but faster.
                    step = known.slow_start.get(name, SLOW_START_STEPS) if slow else 1
                    by_priority[int(info.backup)][known.number] = (known.ordered_weight or info.weight) * step
        for member in members:
            node = member.node
            if node is None or node.info.id in without:
                continue
            weight = member.weight * (node.slow_start.get(name, SLOW_START_STEPS) if slow else 1)
            if member.state == "routing":
                by_priority[member.priority][member.number] = weight
            elif member.last_resort and not member.priority and 0 not in withheld:
                last_resort[member.number] = weight
            elif member.state == "failed" and node.phase.forwards:
                failed.add(member.number)
        weights = by_priority[min(by_priority.keys() - withheld, default=-1)]
        return weights or self._predecessors(service, members, without, version) or last_resort, frozenset(failed)

    def _predecessors(
        self, service: Service, members: list[MemberState], without: Container[object], version: int
    ) -> dict[int, int]:
        """Return the former members, which keep serving after all were replaced until a new one has a result."""
        table = self.tables.get(table_for(service.name, version or service.node_versions[0], self.tables))
        former = (table.numbers if table else frozenset()) - {member.number for member in members}
        withheld = self.choices.get(service.name, Choice()).withheld
        waiting = [new.state in ("unknown", "joining", "left") for new in members if new.priority not in withheld]
        # Former members are no longer checked, and a service's check may be what selects its single writer. With a
        # check they therefore serve only until the first new member has a result.
        if not (former and service.members and (all(waiting) if service.check else any(waiting))):
            return {}
        nodes = (
            known
            for name, known in self.nodes.items()
            if known.phase.forwards and not known.drained and name not in without
        )
        if self.separates_ip_versions:
            versions = (version,) if version else service.node_versions
            nodes = (known for known in nodes if any(map(known.info.address_for, versions)))
        return {number: 1 for node in nodes for number in former.intersection(node.numbers)}

    def view(self, awaited: Awaited | None = None) -> View:
        """Return the nodes, slot tables and bans that the kernel's maps must hold."""
        staying, failed = after_failures(self.shared, self.nodes.values(), self.failed, awaited or {})
        nodes = {
            number: Addresses(node.info.address, node.info.address6, port)
            for node in self.nodes.values()
            for port, number in ((0, node.number), *node.ports.items())
            if node.phase in FORWARDING or number in staying
        }
        return View(
            self.generation,
            nodes,
            {name: table.owners for name, table in self.tables.items()},
            failed=failed,
            bans=self.bans,
        )
