"""Lets a load balancer without a quorum remove the nodes that it sees failing from its own maps.

Nothing can be committed without a quorum, and the quorum may stay away for hours. The overlay is a local override of
the last committed view, and has nothing to do with overlay networks. It only ever removes nodes and members. When the
quorum returns, the overlay is dropped and the log decides again.
"""

from collections.abc import Mapping
from dataclasses import replace

from gale.core.checks.closed_ports import ClosedPorts
from gale.core.checks.failure_detector import SAID_GOODBYE, FailureDetector
from gale.core.slots import SlotTable, rebalance_service
from gale.core.state import UP, ClusterState, Node, Phase, Refusing
from gale.core.steps import Steps, at_once
from gale.core.view import View


class NoQuorumOverlay:
    """A NoQuorumOverlay is the set of nodes and members that this load balancer has removed on its own."""

    def __init__(self) -> None:
        self.removed: Mapping[str, str] = {}  # the reason for each removed node, and for each member as "NODE/KEY"
        self.since_ms = 0  # Silence counts from this time at the earliest.
        self.refusing: Mapping[str, tuple[Refusing, ...]] = {}  # the closed ports of each removed node
        # The rebalanced slot tables, with the state and the removals that they were computed for.
        self._tables: Mapping[str, SlotTable] = {}
        self._committed: ClusterState | None = None
        self._tables_without: Mapping[str, str] = {}

    def update(
        self,
        state: ClusterState,
        detector: FailureDetector,
        members_out: Mapping[str, str],
        closed_ports: ClosedPorts,
        now_ms: int,
    ) -> None:
        """Remove what fails and restore what has recovered. `members_out` has the reason for each failing member."""
        # If all nodes are silent at once, this load balancer's own link is the likely cause. The silence of all of them
        # then counts anew from the first heartbeat that arrives again.
        if not detector.has_contact(now_ms):
            self.since_ms = now_ms
        needed = state.shared.health.checks_before_routing

        def has_recovered(name: str) -> bool:
            is_member = "/" in name
            return name not in members_out if is_member else detector.has_recovered(name, needed, now_ms)

        removed = {name: reason for name, reason in self.removed.items() if not has_recovered(name)}
        if detector.timeout_has_passed(self.since_ms, now_ms):
            removed.update(detector.silent_nodes(now_ms))
            removed.update(members_out)
        for name, reason in detector.unhealthy_nodes().items():
            if not closed_ports.is_waiting(name):
                removed[name] = reason
        self.removed = {name: reason for name, reason in removed.items() if _is_in_use(state, name)}
        self.refusing = {name: closed_ports.as_state(name) for name in self.removed.keys() & closed_ports.by_node}

    def view(self, state: ClusterState) -> View:
        """Return the committed view without the removed nodes. The other nodes get their slots."""
        return at_once(self.view_steps(state))

    def view_steps(self, state: ClusterState) -> Steps[View]:
        """Compute the same as `view`, with one step for each service."""
        removed = self.removed
        if not removed:
            self._committed = None
            return state.view()
        if state is not self._committed:
            self._committed = state
            self._tables = state.tables
            self._tables_without = {}
        if removed.keys() != self._tables_without.keys():
            # `shares` expects a node as its name, and a member as the pair (node, key).
            without = {*removed, *(tuple(name.split("/", 1)) for name in removed)}
            tables: dict[str, SlotTable] = {}
            for service in (service for service in state.shared.services if service.name in self._tables):
                weights = [state.shares(service, without, version)[0] for version in state.client_versions(service)]
                tables |= rebalance_service(self._tables, service, weights)
                yield
            self._tables = tables
            self._tables_without = removed
        failed = {name: self._as_failed(state.nodes[name]) for name in removed.keys() & state.nodes.keys()}
        return replace(state, nodes={**state.nodes, **failed}, tables=self._tables).view()

    def _as_failed(self, node: Node) -> Node:
        """Return the node as the log would have it, so that its services' `on_failure` applies without a quorum too."""
        name = node.info.id
        left = self.removed[name] == SAID_GOODBYE
        return replace(node, phase=Phase.FAILED, keeps_flows=not left, refusing=self.refusing.get(name, ()))


def _is_in_use(state: ClusterState, subject: str) -> bool:
    """Return whether the committed state still gives traffic to a node, or to a member written as "NODE/KEY"."""
    name, _, key = subject.partition("/")
    node = state.nodes.get(name)
    if node is None or not node.phase.forwards:
        return False
    # `results` has the committed result of each member's check. A whole node has the empty key.
    return key not in node.results or node.results[key].result in ("", UP)
