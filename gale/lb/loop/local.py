"""Gives the features this load balancer's identity, and its view of the cluster."""

from collections.abc import Callable

from gale.contracts import Clock, Consensus
from gale.core.config.shared_config import HealthPolicy
from gale.core.state.cluster_state import ClusterState
from gale.core.state.commands import Announce
from gale.lb.loop.state_in_force import StateInForce


class LocalLoadBalancer:
    """The LocalLoadBalancer is this machine as one of the cluster's load balancers.

    `me` is how it announces itself to the others, and `changed` is called whenever that is replaced. Keep the object,
    and not the value of `me` or `state`, because both change.
    """

    def __init__(
        self, me: Announce, consensus: Consensus, in_force: StateInForce, clock: Clock, changed: Callable[[], None]
    ) -> None:
        self.me, self.address = me, me.load_balancer
        self.consensus, self.in_force, self.clock = consensus, in_force, clock
        self._changed = changed

    def announce(self, me: Announce) -> None:
        """Announce a reloaded configuration, or another list of load balancers, to the others."""
        self.me = me
        self._changed()

    def policy(self) -> HealthPolicy:
        """Return the cluster's health policy, or that of this load balancer's file while the log has none."""
        return self.consensus.state.shared.health if self.consensus.state.reference else self.me.shared.health

    @property
    def state(self) -> ClusterState:
        """Return the state in force. It differs from `consensus.state` without a quorum, and just after that."""
        return self.in_force.state

    @property
    def leads(self) -> bool:
        return self.consensus.status().leader == self.address

    @property
    def decides(self) -> bool:
        """Return whether the leader's automatic decisions are made here, as they also are without a quorum."""
        return self.in_force.private is not None or (self.leads and self.in_force.accepts_decisions)
