"""Describes a load balancer, as another one sees it through the replicated state and its Raft connections."""

from collections.abc import Collection, Mapping
from typing import NamedTuple, Protocol

from gale.core.cluster.roster import VOTER
from gale.core.state.cluster_state import ClusterState, Phase
from gale.core.status.events import lost_at_ms
from gale.core.status.terms import CHECKS, HEARTBEATS, IGNORED


class RaftView(Protocol):
    """A RaftView is what one load balancer knows of the others. `ConsensusStatus` explains the fields."""

    @property
    def leader(self) -> str | None: ...
    @property
    def quorum(self) -> bool: ...
    @property
    def connected(self) -> Collection[str]: ...
    @property
    def ignored(self) -> Mapping[str, str]: ...
    @property
    def differs(self) -> Mapping[str, str]: ...


class LoadBalancerRow(NamedTuple):
    """A LoadBalancerRow has the fields of the message LoadBalancerStatus that need no answer from the load balancer."""

    address: str
    role: str
    reason: str  # This says why it is ignored, or how its configuration differs.
    alive: bool
    in_contact: bool  # Raft messages arrive from it.
    lost_s: int  # The leader lost contact with it this long ago. It is 0 if that is not so, or not known.
    drained: bool
    addresses: list[str]


def load_balancer_row(
    state: ClusterState, address: str, raft: RaftView, now_ms: int, learner: bool = False
) -> LoadBalancerRow:
    """Describe a load balancer. Its role is the one that it has if it is running."""
    known, entry = state.load_balancers.get(address), state.roster.entry(address)
    reason = raft.ignored.get(address, "")
    if reason or state.ignored(address):
        role = IGNORED
    elif address == raft.leader:
        role = "leader"
    elif entry and entry.role != VOTER:
        role = entry.role
    else:
        role = "learner" if learner else "follower"
    if difference := not reason and raft.differs.get(address):
        reason = f"its configuration differs: {difference}"
    elif difference := not reason and state.differs(address):
        reason = f"its configuration differs from the reference: {difference}"
    # A follower's connection to a frozen peer stays open, so the leader's word counts too, while there is a leader.
    is_lost = known is not None and not known.alive
    lost_ms = lost_at_ms(state.transitions, address) if is_lost else None
    return LoadBalancerRow(
        address,
        role,
        reason,
        alive=known is not None and known.alive,
        in_contact=address in raft.connected and not (is_lost and raft.quorum),
        lost_s=0 if lost_ms is None else max(0, now_ms - lost_ms) // 1_000,
        drained=address in state.drained,
        addresses=held_by(state, address),
    )


def servers_lost(state: ClusterState, failing: Collection[str]) -> str:
    """Say what a load balancer that hears no node misses of those that the log calls healthy.

    It is empty if there are none, or if one is merely checked rarely. `failing` has the nodes whose checks fail.
    """
    passing = [node for node in state.nodes.values() if node.phase is Phase.ROUTING and node.info.id not in failing]
    if passing:
        return "" if any(node.info.agentless for node in passing) else HEARTBEATS
    return CHECKS if any(node.phase is Phase.ROUTING for node in state.nodes.values()) else ""


def held_by(state: ClusterState, load_balancer: str) -> list[str]:
    """Return the floating addresses that the state assigns to a load balancer."""
    return [name for name, floating in sorted(state.floating.items()) if floating.holder == load_balancer]
