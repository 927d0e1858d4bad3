"""Forwarding without a quorum: each load balancer removes nodes that it sees failing from its own maps.

Nothing can be committed, and the quorum may stay away for hours. The overlay only removes nodes from the last committed
view. When the quorum returns, the overlay is dropped and the committed state applies again.
"""

from collections.abc import Mapping
from dataclasses import replace

from gale.core.checks.failure_detector import SAID_GOODBYE, FailureDetector
from gale.core.slots import SlotTable, rebalance
from gale.core.state import UP, ClusterState, Node, Phase, Refusing
from gale.core.steps import Steps, at_once
from gale.core.view import View


class NoQuorumOverlay:
    """The overlay over the committed view."""

    def __init__(self) -> None:
        self.away: Mapping[str, str] = {}  # removed node, or "NODE/KEY" of a member -> why
        self.since_ms = 0  # silence counts from this time at the earliest
        self._committed: ClusterState | None = None
        self._without: Mapping[str, str] = {}
        self._tables: Mapping[str, SlotTable] = {}
        self.refusing: Mapping[str, tuple[Refusing, ...]] = {}  # failed node -> its closed ports, as found here

    def look(self, state: ClusterState, watch: FailureDetector, now_ms: int) -> None:
        """Update the overlay."""
        # If all nodes are silent at once, this load balancer's own cable is the likely cause. Their silence then counts
        # anew, for all of them, from the first check that arrives again.
        if not watch.hears(now_ms):
            self.since_ms = now_ms
        unwell = watch.unwell(now_ms, self.since_ms)
        needed = state.shared.health.checks_before_routing
        # A removed node returns after `checks_before_routing` checks in a row, as it does with a quorum.
        still_away = {name: why for name, why in self.away.items() if not watch.is_back(name, needed, now_ms)}
        away = {**still_away, **unwell}
        self.away = {name: why for name, why in away.items() if _in_use(state, name)}
        self.refusing = {name: watch.closed.as_state(name) for name in self.away.keys() & watch.closed.found.keys()}

    def view(self, state: ClusterState) -> View:
        """The committed view without the removed nodes. Other nodes get their slots."""
        return at_once(self.viewing(state))

    def viewing(self, state: ClusterState) -> Steps[View]:
        away = self.away
        if not away:
            self._committed = None
            return state.view()
        if state is not self._committed:
            self._committed, self._without, self._tables = state, {}, state.tables
        if away.keys() != self._without.keys():
            without, tables = {*away, *(tuple(name.split("/", 1)) for name in away)}, {}
            for name, table in self._tables.items():
                tables[name] = rebalance(table, state.weights(name, without))
                yield
            self._without, self._tables = away, tables
        failed = {name: self._failed(state.nodes[name]) for name in away.keys() & state.nodes.keys()}
        return replace(state, nodes={**state.nodes, **failed}, tables=self._tables).view()

    def _failed(self, node: Node) -> Node:
        """Return the node as the log would have it. Its services' `on_failure` holds without a quorum too."""
        name = node.info.id
        left = self.away[name] == SAID_GOODBYE
        return replace(node, phase=Phase.FAILED, keeps_flows=not left, refusing=self.refusing.get(name, ()))


def _in_use(state: ClusterState, subject: str) -> bool:
    name, _, key = subject.partition("/")
    node = state.nodes.get(name)
    return (
        node is not None and node.phase.forwards and (key not in node.results or node.results[key].result in ("", UP))
    )
