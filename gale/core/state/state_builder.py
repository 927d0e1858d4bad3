"""Collects the changes that one command makes, and builds the next state from them.

A mapping is copied only when a command first changes it, so a report of a thousand observations costs one copy.
"""

from collections.abc import Iterable, Mapping
from dataclasses import fields, replace
from operator import attrgetter
from typing import Any

from gale.core.config.shared_config import FloatingAddress, HealthPolicy, Service, SharedConfig
from gale.core.state.cluster_state import (
    DOWN,
    MAX_NODES,
    MAX_TRANSITIONS,
    ClusterState,
    Floating,
    LoadBalancer,
    Node,
    NodeInfo,
    Phase,
    Reference,
    Transition,
)
from gale.core.state.commands import ProposalId
from gale.core.state.floating_tables import kept_assignments
from gale.core.state.on_failure import ALL_PORTS

CAUSE_MAX = 400

_get_state_fields = attrgetter(*(field.name for field in fields(ClusterState)))


class StateBuilder:
    """A StateBuilder is the mutable draft of the next state while one command is applied.

    It has an attribute for every field of ClusterState, with the same name and type, and a command changes the state by
    assigning to these attributes. Nodes, load balancers and the configuration are the exception: set those through the
    methods, which also update indexes, record events and note what has to be rebalanced.

    `state` remains the state before the command. `who` is the operator or load balancer that gave the command, and
    `index` is its position in the log. Both are written into the events.
    """

    def __init__(self, state: ClusterState, time_ms: int, who: str = "", index: int = 0) -> None:
        self.state = state
        self.who = who
        self.index = index

        # These are the fields of the next state.
        self.clock_ms = max(state.clock_ms, time_ms)
        self.generation = state.generation
        self.reference = state.reference
        self.leader = state.leader
        self.members = state.members
        self.proposers = dict(state.proposers)
        self.forgotten_epoch = state.forgotten_epoch
        self.load_balancers = dict(state.load_balancers)
        self.nodes = state.nodes
        self.addresses = state.addresses
        self.tables = state.tables
        self.transitions = state.transitions  # `finish` appends the events that `record` has collected.
        self.floating = state.floating
        self.drained = state.drained
        self.birth = state.birth
        self.secret = state.secret
        self.mesh = state.mesh
        self.bans = state.bans
        self.join_tokens = state.join_tokens
        self.owners = state.owners
        self.history = state.history
        self.files = state.files
        self.staged = state.staged
        self.failed = state.failed
        self.restoring = state.restoring
        self.roster = state.roster
        self.revoked = state.revoked
        self.signing = state.signing
        self.answers = state.answers
        self.choices = state.choices
        self.admissions = state.admissions

        self.voters = state.voters()
        """These are the load balancers whose health reports count. The set follows the changes made so far."""
        self.touched: set[str] = set()
        """These are the names of the nodes that were changed or forgotten."""
        self.changes_forwarding = False
        """This is true if a change affects which nodes get packets, or in which shares."""
        self.changes_surviving_flows = False
        """This is true if a change affects which flows outlive a failed check."""
        self.moved: set[str] = set()
        """These are the names and addresses of the nodes whose share of new flows may have changed."""
        self.services_to_rebalance: set[str] = set()
        """These services need rebalancing even if none of their nodes is in `moved`."""

        self._nodes_copy: dict[str, Node] | None = None
        self._addresses_copy: dict[str, tuple[str, ...]] | None = None
        self._free_numbers: list[int] | None = None
        self._reclaimed = False
        self._new_events: list[Transition] = []

    @property
    def policy(self) -> HealthPolicy:
        return self.reference.shared.health if self.reference else HealthPolicy()

    @property
    def services(self) -> tuple[Service, ...]:
        return self.reference.shared.services if self.reference else ()

    @property
    def floating_addresses(self) -> tuple[FloatingAddress, ...]:
        return self.reference.shared.floating if self.reference else ()

    @property
    def shared(self) -> SharedConfig:
        return self.reference.shared if self.reference else SharedConfig()

    @property
    def config_in_log(self) -> bool:
        """Return `ClusterState.config_in_log` for the next state."""
        return bool(self.history)

    def mark_for_rebalance(self, services: Iterable[str]) -> None:
        """Have the slot tables of these services rebalanced when the command has been applied."""
        self.services_to_rebalance.update(services)
        self.changes_forwarding = True

    def record_proposal(self, origin: ProposalId) -> None:
        """Remember that this proposal has been applied, whatever its outcome."""
        self.proposers[origin.proposer] = (origin.epoch, origin.sequence)

    # Nodes.

    def put(self, node: Node) -> Node:
        """Add or replace a node, and return it. Every change of a node passes through here."""
        name = node.info.id
        before = self.nodes.get(name)
        self._writable_nodes()[name] = node
        self.touched.add(name)
        if before is None or before.info.addresses != node.info.addresses:
            self._unindex(before)
            index = self._writable_addresses()
            for address in node.info.addresses:
                index[address] = tuple(sorted((*index.get(address, ()), name)))
        if _surviving_flows_key(before) != _surviving_flows_key(node):
            self.changes_forwarding = self.changes_surviving_flows = True
        if _forwarding_key(before) != _forwarding_key(node):
            self.changes_forwarding = True
            self.moved.update((name, node.info.address, (before or node).info.address))
        return node

    def set_phase(self, node: Node, phase: Phase, cause: str, **changes: Any) -> Node:
        """Move a node to another phase, change further fields, and record the event.

        Every change of phase passes through here.
        """
        if phase is not node.phase:
            self.record(f"node {node.info.id}", node.phase.value, phase.value, cause)
            changes.update(since_ms=self.clock_ms, slow_since_ms={})
            if phase.forwards or phase is Phase.LEFT:
                changes["keeps_flows"] = False
            if phase is Phase.LEFT:
                changes["results"] = {}
            starting = self.services if phase is Phase.ROUTING else ()
            changes["slow_start"] = {one.name: 1 for one in starting if one.slow_start_ms and node.info.takes(one)}
        return self.put(replace(node, phase=phase, **changes))

    def admit(self, info: NodeInfo) -> Node | None:
        """Add a new node with the lowest free number, or return None if all numbers belong to nodes in use.

        If no number is free, the node that has been gone longest is forgotten.
        """
        if not (number := self.free_number()):
            gone = [
                known
                for known in self.nodes.values()
                if known.phase in (Phase.LEFT, Phase.FAILED) and not any(known.checks.values())
            ]
            if not gone:
                return None
            self.forget(min(gone, key=lambda node: (node.since_ms, node.number)), f"room for node {info.id}")
        self.record(f"node {info.id}", "unknown", Phase.JOINING.value, f"first check, from {info.address}")
        return self.put(Node(info, number or self.free_number(), since_ms=self.clock_ms))

    def free_number(self) -> int:
        """Take the lowest free node number, or return 0 if there is none.

        The numbers of removed members' ports are reclaimed only when no other number is left.
        """
        if self._free_numbers is None:
            taken = {number for node in self.nodes.values() for number in node.numbers}
            self._free_numbers = [number for number in range(MAX_NODES, 0, -1) if number not in taken]
        if not self._free_numbers and not self._reclaimed:
            self._reclaimed = True
            serving = {number for table in self.state.tables.values() for number in table.numbers}
            for _, node in sorted(item for item in self.nodes.items() if item[1].ports):
                wanted = set(node.info.requirements(self.shared).ports)
                ports = {port: number for port, number in node.ports.items() if port in wanted or number in serving}
                self._free_numbers += sorted(set(node.ports.values()) - set(ports.values()))
                self.put(replace(node, ports=ports))
        return self._free_numbers.pop() if self._free_numbers else 0

    def rename(self, names: Mapping[str, str], cause: str) -> None:
        """Rename nodes, which keep their numbers, slots and flows. A node that already has a new name is forgotten."""
        renamed = [(old, self._writable_nodes().pop(old), new) for old, new in sorted(names.items())]
        for old, node, _ in renamed:
            self._unindex(node)
            self.touched.add(old)
        for old, node, new in renamed:
            if new in self.nodes:
                self.forget(self.nodes[new], f"node {old} has its name now")
            self.record(f"node {new}", f"node {old}", node.phase.value, cause)
            self.put(replace(node, info=replace(node.info, id=new)))

    def forget(self, node: Node, cause: str) -> None:
        """Drop a node that gets no packets, and free its numbers."""
        self.record(f"node {node.info.id}", node.phase.value, "forgotten", cause)
        if node.keeps_flows:
            self.changes_forwarding = self.changes_surviving_flows = True
        del self._writable_nodes()[node.info.id]
        self.touched.add(node.info.id)
        self._unindex(node)
        if self._free_numbers is not None:
            self._free_numbers.extend(sorted(node.numbers, reverse=True))

    def _writable_nodes(self) -> dict[str, Node]:
        if self._nodes_copy is None:
            self.nodes = self._nodes_copy = dict(self.state.nodes)
        return self._nodes_copy

    def _writable_addresses(self) -> dict[str, tuple[str, ...]]:
        if self._addresses_copy is None:
            self.addresses = self._addresses_copy = dict(self.state.addresses)
        return self._addresses_copy

    def _unindex(self, node: Node | None) -> None:
        if node is not None:
            index = self._writable_addresses()
            for address in node.info.addresses:
                index[address] = tuple(name for name in index.get(address, ()) if name != node.info.id)
                if not index[address]:
                    del index[address]

    # Load balancers.

    def put_load_balancer(self, load_balancer: LoadBalancer, cause: str) -> None:
        """Add or replace a load balancer, and record the event."""
        before = self.load_balancers.get(load_balancer.address)
        self.load_balancers[load_balancer.address] = load_balancer
        self.record(f"load balancer {load_balancer.address}", _liveness(before), _liveness(load_balancer), cause)
        self.voters = self._snapshot().voters()

    def put_members(self, members: tuple[str, ...], cause: str = "all of them announced this list") -> None:
        """Put this list of load balancers in force, and forget those that are not on it."""
        self.record("members", ", ".join(self.members) or "none", ", ".join(members), cause)
        self.members = members
        for address in sorted(self.load_balancers.keys() - set(members)):
            self.record(
                f"load balancer {address}", _liveness(self.load_balancers[address]), "forgotten", "is no member"
            )
            del self.load_balancers[address]
        self.drained &= set(members)
        self.files = {address: digest for address, digest in self.files.items() if address in members}
        self.staged = {address: parts for address, parts in self.staged.items() if address in members}
        for proposer in self.proposers.keys() - set(members):
            self.forgotten_epoch = max(self.forgotten_epoch, self.proposers.pop(proposer)[0])
        self.voters = self._snapshot().voters()

    def set_leader(self, address: str) -> None:
        """Record that this load balancer is the leader."""
        if address != self.leader:
            self.record("leader", self.leader or "none", address, "it was elected")
            self.leader = address

    def follow_reference(self, reference: Reference, cause: str) -> None:
        """Put the reference in the leader's announcement in force if it differs, and record the event."""
        if reference != self.reference:
            before = self.reference.shared.hash if self.reference else "none"
            if self.reference is None:
                self.birth = f"{self.clock_ms} {self.leader}"
            self.record("reference configuration", before, reference.shared.hash, cause)
            self.put_reference(reference)

    def put_reference(self, reference: Reference) -> None:
        """Put a configuration in force, and update the floating addresses and the voters."""
        self._follow_floating(self.floating_addresses, reference.shared.floating)
        self.reference = reference
        self.changes_forwarding = True
        self.voters = self._snapshot().voters()

    # Floating addresses.

    def assign_floating(self, name: str, holder: str, cause: str, *, ordered: bool = False) -> None:
        """Give a floating address to a load balancer."""
        before = self.floating[name].holder or "none"
        self.record(f"address {name}", before, holder, cause)
        self.put_floating(name, Floating(holder, self.index, self.clock_ms, ordered=ordered))

    def put_floating(self, name: str, floating: Floating) -> None:
        self.floating = {**self.floating, name: floating}

    def _follow_floating(self, before: tuple[FloatingAddress, ...], configured: tuple[FloatingAddress, ...]) -> None:
        """Keep the assignments of the floating addresses that continue, and start the others without a holder."""
        kept = kept_assignments(self.state, before, configured)
        for name in sorted(self.floating.keys() - kept.values()):
            if holder := self.floating[name].holder:
                self.record(f"address {name}", holder, "none", "the configuration has changed")
        self.floating = {
            address.name: self.floating[kept[address.name]] if address.name in kept else Floating(index=self.index)
            for address in configured
        }

    # The result.

    def new_events(self) -> tuple[Transition, ...]:
        """Return the events that this command has recorded so far."""
        return tuple(self._new_events)

    def replace_events(self, events: Iterable[Transition]) -> None:
        """Record these earlier events instead of the command's own, unless the state has them already."""
        known = {event.identity for event in self.state.transitions}
        new = enumerate((event for event in events if event.identity not in known), self.state.last_event + 1)
        self._new_events = [replace(event, sequence=sequence, index=self.index) for sequence, event in new]

    def finish(self) -> ClusterState:
        """Return the next state. It keeps only the newest MAX_TRANSITIONS events."""
        if self._new_events:
            self.transitions = (self.state.transitions + self.new_events())[-MAX_TRANSITIONS:]
        return self._snapshot()

    def _snapshot(self) -> ClusterState:
        return ClusterState(*_get_state_fields(self))

    def record(self, subject: str, before: str, after: str, cause: str) -> None:
        """Record an event, which says that `subject` went from `before` to `after`."""
        last = self._new_events or self.state.transitions
        sequence = last[-1].sequence + 1 if last else 1
        self._new_events.append(
            Transition(sequence, self.clock_ms, subject, before, after, cause[:CAUSE_MAX], self.who, self.index)
        )


def _liveness(known: LoadBalancer | None) -> str:
    if known is None:
        return "unknown"
    return "alive" if known.alive else "dead"


def _surviving_flows_key(node: Node | None) -> tuple[object, ...] | None:
    """Return the fields of a node that determine which of its flows outlive a failed check."""
    if node is None or not (node.keeps_flows or node.refusing):
        return None
    is_vouched = any(entry.ports == ALL_PORTS for entry in node.refusing)  # A failed role check then ends flows too.
    down = {key for key, votes in node.results.items() if votes.result == DOWN} if is_vouched else None
    return node.keeps_flows, node.refusing, node.info, node.ports, down


def _forwarding_key(node: Node | None) -> tuple[object, ...] | None:
    """Return the fields of a node that determine the forwarding view."""
    if node is None or not node.phase.forwards:
        return None
    info, steps = node.info, node.slow_start
    return (
        node.number,
        node.phase,
        info.addresses,
        node.weight,
        info.services,
        info.backup,
        steps,
        info.named_only,
        node.ports,
    )
