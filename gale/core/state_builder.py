"""Collects the changes that one command makes, and builds the next state from them.

A mapping is copied only when a command first changes it, so a report of a thousand observations costs one copy.
"""

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

from gale.core.commands import ProposalId
from gale.core.services.slow_start import first_steps
from gale.core.shared_config import FloatingAddress, HealthPolicy, Service, SharedConfig
from gale.core.state import (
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

CAUSE_MAX = 400


class StateBuilder:
    """`who` gave the command, and `index` is its place in the log. Recorded transitions name both."""

    def __init__(self, state: ClusterState, time_ms: int, who: str = "", index: int = 0) -> None:
        self.state = state
        self.who = who
        self.index = index
        self.clock_ms = max(state.clock_ms, time_ms)
        self.nodes: Mapping[str, Node] = state.nodes
        self.addresses: Mapping[str, tuple[str, ...]] = state.addresses
        self.load_balancers = dict(state.load_balancers)
        self.proposers = dict(state.proposers)
        self.forgotten_epoch = state.forgotten_epoch
        self.members = state.members
        self.reference = state.reference
        self.leader = state.leader
        self._birth = state.birth
        self.floating: Mapping[str, Floating] = state.floating
        self.drained = state.drained
        self.secret = state.secret
        self.mesh = state.mesh
        self.voters = state.voters()
        self.touched: set[str] = set()  # nodes that were changed or forgotten
        self.changes_forwarding = False  # a change affects which nodes get packets, or in which shares
        self.changes_surviving_flows = False  # a change affects which flows outlive a failed check
        self.moved: set[str] = set()  # nodes whose share may have changed, by name and by address
        self.unsettled: set[str] = set()  # further services to rebalance
        self._kept: dict[str, Any] = {}
        self._reclaimed = False
        self._written: dict[str, Node] | None = None
        self.indexed: dict[str, tuple[str, ...]] | None = None
        self._free: list[int] | None = None
        self._transitions: list[Transition] = []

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

    def keep(self, **fields: Any) -> None:
        """Set fields of the next state that have no attribute here."""
        self._kept.update(fields)

    def adopt(self, fields: Mapping[str, Any]) -> None:
        """Set fields of the next state by name, whether they have an attribute here or not."""
        self._kept.update(fields)
        vars(self).update({name: value for name, value in fields.items() if name in vars(self)})

    def mark_for_rebalance(self, services: Iterable[str]) -> None:
        self.unsettled.update(services)
        self.changes_forwarding = True

    def record_proposal(self, origin: ProposalId) -> None:
        """Remember that this proposal has been taken, whatever its outcome."""
        self.proposers[origin.proposer] = (origin.epoch, origin.sequence)

    # Nodes.

    def put(self, node: Node) -> Node:
        """Set a node. Every change of a node passes through here."""
        name = node.info.id
        before = self.nodes.get(name)
        self._nodes()[name] = node
        self.touched.add(name)
        if before is None or before.info.addresses != node.info.addresses:
            self._unindex(before)
            index = self._addresses()
            for address in node.info.addresses:
                index[address] = tuple(sorted((*index.get(address, ()), name)))
        if _kept(before) != _kept(node):
            self.changes_forwarding = self.changes_surviving_flows = True
        if _forwarding_key(before) != _forwarding_key(node):
            self.changes_forwarding = True
            self.moved.update((name, node.info.address, (before or node).info.address))
        return node

    def set_phase(self, node: Node, phase: Phase, cause: str, **changes: Any) -> Node:
        """Move a node to another phase, with further changes of its fields, and record the transition. Every change of
        phase passes through here."""
        if phase is not node.phase:
            self.record(f"node {node.info.id}", node.phase.value, phase.value, cause)
            changes.update(since_ms=self.clock_ms, slow_since_ms={})
            if phase.forwards or phase is Phase.LEFT:
                changes["keeps_flows"] = False
            if phase is Phase.LEFT:
                changes["results"] = {}
            changes["slow_start"] = first_steps(node.info, self.services) if phase is Phase.ROUTING else {}
        return self.put(replace(node, phase=phase, **changes))

    def admit(self, info: NodeInfo) -> Node | None:
        """Add a new node with the lowest free number. If none is free, the node that has been gone longest makes room.
        None if all nodes are in use."""
        if not (number := self.free_number()):
            gone = [
                n for n in self.nodes.values() if n.phase in (Phase.LEFT, Phase.FAILED) and not any(n.checks.values())
            ]
            if not gone:
                return None
            self.forget(min(gone, key=lambda node: (node.since_ms, node.number)), f"room for node {info.id}")
        self.record(f"node {info.id}", "unknown", Phase.JOINING.value, f"first check, from {info.address}")
        return self.put(Node(info, number or self.free_number(), since_ms=self.clock_ms))

    def free_number(self) -> int:
        """The lowest one; 0 if there is none. Ports of removed members give theirs up last."""
        if self._free is None:
            taken = {number for node in self.nodes.values() for number in node.numbers}
            self._free = [number for number in range(MAX_NODES, 0, -1) if number not in taken]
        if not self._free and not self._reclaimed:
            self._reclaimed = True
            serving = {number for table in self.state.tables.values() for number in table.numbers}
            for _, node in sorted(item for item in self.nodes.items() if item[1].ports):
                wanted = set(node.info.part(self.shared).ports)
                ports = {port: number for port, number in node.ports.items() if port in wanted or number in serving}
                self._free += sorted(set(node.ports.values()) - set(ports.values()))
                self.put(replace(node, ports=ports))
        return self._free.pop() if self._free else 0

    def rename(self, names: Mapping[str, str], cause: str) -> None:
        """Nodes keep their numbers, and so their slots and flows. A node that had such a name is forgotten."""
        renamed = [(old, self._nodes().pop(old), new) for old, new in sorted(names.items())]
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
        del self._nodes()[node.info.id]
        self.touched.add(node.info.id)
        self._unindex(node)
        if self._free is not None:
            self._free.extend(sorted(node.numbers, reverse=True))

    def _nodes(self) -> dict[str, Node]:
        if self._written is None:
            self.nodes = self._written = dict(self.state.nodes)
        return self._written

    def _addresses(self) -> dict[str, tuple[str, ...]]:
        if self.indexed is None:
            self.addresses = self.indexed = dict(self.state.addresses)
        return self.indexed

    def _unindex(self, node: Node | None) -> None:
        if node is not None:
            index = self._addresses()
            for address in node.info.addresses:
                index[address] = tuple(n for n in index.get(address, ()) if n != node.info.id)
                if not index[address]:
                    del index[address]

    # Load balancers.

    def put_load_balancer(self, load_balancer: LoadBalancer, cause: str) -> None:
        before = self.load_balancers.get(load_balancer.address)
        self.load_balancers[load_balancer.address] = load_balancer
        self.record(f"load balancer {load_balancer.address}", _liveness(before), _liveness(load_balancer), cause)
        self.voters = self._so_far().voters()

    def put_members(self, members: tuple[str, ...]) -> None:
        """Put this list of load balancers in force, and forget those that are not on it."""
        self.record("members", ", ".join(self.members) or "none", ", ".join(members), "all of them announced this list")
        self.members = members
        for address in sorted(self.load_balancers.keys() - set(members)):
            self.record(
                f"load balancer {address}", _liveness(self.load_balancers[address]), "forgotten", "is no member"
            )
            del self.load_balancers[address]
        self.drained &= set(members)
        for name in ("files", "staged"):
            self._kept[name] = {a: each for a, each in getattr(self._so_far(), name).items() if a in members}
        for proposer in self.proposers.keys() - set(members):
            self.forgotten_epoch = max(self.forgotten_epoch, self.proposers.pop(proposer)[0])
        self.voters = self._so_far().voters()

    def set_leader(self, address: str) -> None:
        """Note that this load balancer leads."""
        if address != self.leader:
            self.record("leader", self.leader or "none", address, "it was elected")
            self.leader = address

    def follow_reference(self, reference: Reference, cause: str) -> None:
        if reference != self.reference:
            before = self.reference.shared.hash if self.reference else "none"
            if self.reference is None:
                self._birth = f"{self.clock_ms} {self.leader}"
            self.record("reference configuration", before, reference.shared.hash, cause)
            self.put_reference(reference)

    def put_reference(self, reference: Reference) -> None:
        self._follow_floating(self.floating_addresses, reference.shared.floating)
        self.reference = reference
        self.changes_forwarding = True
        self.voters = self._so_far().voters()

    # Floating addresses.

    def assign_floating(self, name: str, holder: str, cause: str, *, ordered: bool = False) -> None:
        """Give a floating address to a load balancer."""
        before = self.floating[name].holder or "none"
        self.record(f"address {name}", before, holder, cause)
        self.put_floating(name, Floating(holder, self.index, self.clock_ms, ordered=ordered))

    def put_floating(self, name: str, floating: Floating) -> None:
        self.floating = {**self.floating, name: floating}

    def _follow_floating(self, before: tuple[FloatingAddress, ...], configured: tuple[FloatingAddress, ...]) -> None:
        """Follow a new configuration. A floating address that means other addresses than before is a new one: otherwise
        two load balancers could answer for one of them."""
        known = {each.name: each for each in before}
        kept = {each.name for each in configured if each.name in known and each.same(known[each.name])}
        for name in sorted(self.floating.keys() - kept):
            if holder := self.floating[name].holder:
                self.record(f"address {name}", holder, "none", "the configuration has changed")
        self.floating = {
            each.name: self.floating[each.name] if each.name in kept else Floating(index=self.index)
            for each in configured
        }

    # The result.

    def transitions(self) -> tuple[Transition, ...]:
        """The transitions that this command has recorded so far."""
        return tuple(self._transitions)

    def finish(self) -> ClusterState:
        kept = self.state.transitions
        if self._transitions:
            kept = (kept + self.transitions())[-MAX_TRANSITIONS:]
        return replace(
            self._so_far(),
            clock_ms=self.clock_ms,
            members=self.members,
            proposers=self.proposers,
            forgotten_epoch=self.forgotten_epoch,
            nodes=self.nodes,
            addresses=self.addresses,
            transitions=kept,
            floating=self.floating,
            drained=self.drained,
            birth=self._birth,
            secret=self.secret,
            mesh=self.mesh,
        )

    def _so_far(self) -> ClusterState:
        return replace(
            self.state, load_balancers=self.load_balancers, reference=self.reference, leader=self.leader, **self._kept
        )

    def record(self, subject: str, before: str, after: str, cause: str) -> None:
        last = self._transitions or self.state.transitions
        sequence = last[-1].sequence + 1 if last else 1
        self._transitions.append(
            Transition(sequence, self.clock_ms, subject, before, after, cause[:CAUSE_MAX], self.who, self.index)
        )


def _liveness(known: LoadBalancer | None) -> str:
    return "unknown" if known is None else "alive" if known.alive else "dead"


def _kept(node: Node | None) -> tuple[object, ...] | None:
    """The part of a node that determines which of its flows outlive a failed check."""
    if node is None or not (node.keeps_flows or node.refusing):
        return None
    return node.keeps_flows, node.refusing, node.info, node.ports


def _forwarding_key(node: Node | None) -> tuple[object, ...] | None:
    """The part of a node that determines the forwarding view."""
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
