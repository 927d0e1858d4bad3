"""Refuses the heartbeats of nodes that must not join, and remembers the reasons so that the nodes can be told.

A node is refused if its name or address conflicts with another node's, if lb.toml lists it as a node without gale-node,
or if it runs on a load balancer where its services cannot work.
"""

from collections.abc import Container, Iterable
from typing import NamedTuple

from gale.core.health.node_health import identity_conflict
from gale.core.machine.readiness import not_on_load_balancer
from gale.core.state.cluster_state import ClusterState, NodeInfo
from gale.core.state.commands import Passed, Report
from gale.core.state.outcome import Refusal

LISTED_WITHOUT_AGENT = (
    "the configuration lists it as a node without gale-node: stop gale-node there, or remove its [[node]] table"
)
REMEMBERED_MAX = 1_000  # Unauthenticated clients can cause refusals, so their number is limited.


class HeartbeatRefused(NamedTuple):
    """HeartbeatRefused is the event that a node is refused for the first time, or for a new reason."""

    node: NodeInfo
    reason: str


class HeartbeatRefusals:
    """HeartbeatRefusals holds the reason for each node whose heartbeats or checks currently do not count."""

    def __init__(self) -> None:
        self.reasons: dict[tuple[str, str], str] = {}  # by the name and the address of a node
        self.agentless: Container[str] = ()  # the names of the nodes that only the load balancers check
        self._events: list[HeartbeatRefused] = []

    def reason_for(self, state: ClusterState, info: NodeInfo) -> str | None:
        """Return why a heartbeat must be refused, or None if it counts."""
        on_load_balancer = not info.address.startswith("127.") and any(
            member.startswith(f"{info.address}:") for member in state.members
        )
        if on_load_balancer and (reason := not_on_load_balancer(state.shared, info.id, info.address, info.services)):
            return reason
        return LISTED_WITHOUT_AGENT if info.id in self.agentless else identity_conflict(state, info)

    def why(self, info: NodeInfo) -> str:
        """Return why this node was last refused, or an empty string if it was not."""
        return self.reasons.get((info.id, info.address), "")

    def refuse(self, info: NodeInfo, reason: str) -> None:
        """Remember a refusal. Only a new reason becomes an event."""
        node = info.id, info.address
        if self.reasons.get(node) != reason:
            if len(self.reasons) >= REMEMBERED_MAX:
                self.reasons.pop(next(iter(self.reasons)))
            self.reasons[node] = reason
            self._events.append(HeartbeatRefused(info, reason))

    def update(self, report: Report, refusals: Iterable[Refusal]) -> None:
        """Remember which nodes of a report the state has refused, and forget the reasons of those that it accepted."""
        refused = {refusal.node: refusal.reason for refusal in refusals}
        for observation in report.observations:
            if isinstance(observation, Passed):
                if reason := refused.get(observation.node.id):
                    self.refuse(observation.node, reason)
                else:
                    self.reasons.pop((observation.node.id, observation.node.address), None)

    @property
    def has_events(self) -> bool:
        return bool(self._events)

    def take_events(self) -> list[HeartbeatRefused]:
        events = self._events
        self._events = []
        return events
