"""Decides when a node that the configuration no longer lists begins to drain, and when it may leave.

A node without gale-node cannot say goodbye. When its [[node]] is removed, the load balancers go on checking it, so that
replacing a service's only node leaves no gap. It drains once the newly listed nodes get traffic, and the leader
dismisses it after its last flow has ended on every load balancer.
"""

from collections.abc import Mapping, Set

from gale.core.health.checks.check_plan import CheckPlan
from gale.core.health.checks.tally import Subject
from gale.core.state.cluster_state import ClusterState, Node, Phase

LOOKUP_WAIT_MS = 15_000  # With host names, a node waits this much longer for its successors, which DNS has to name.


class Retirement:
    """Retirement follows the delisted nodes until they have left."""

    def __init__(self) -> None:
        self.draining = set[str]()  # the delisted nodes that this load balancer votes to drain
        self._delisted_ms: dict[str, int] = {}

    def follow(self, delisted: Set[str], now_ms: int) -> None:
        """Note which nodes are delisted now, and since when."""
        self._delisted_ms = {name: self._delisted_ms.get(name, now_ms) for name in delisted}
        self.draining &= delisted

    def start_draining(
        self, state: ClusterState, plan: CheckPlan, failing: Set[Subject], timeout_ms: int, now_ms: int
    ) -> list[str]:
        """Add the nodes that should begin to drain now to `draining`, and return them.

        A node waits for joining nodes and new host names for at most `timeout_ms`, unless such a node has its address.
        """
        waiting = [node.info for node in retiring_nodes(state, plan) if node.info.id not in self.draining]
        successors = _joining_addresses(state, plan, failing) if waiting else set()
        awaits_dns = bool(waiting and state.unanswered_hostnames)
        timeout_ms += LOOKUP_WAIT_MS if state.shared.written.hostnames else 0
        started = []
        for info in waiting:
            overdue = now_ms - self._delisted_ms[info.id] > timeout_ms
            if not (successors or awaits_dns) or (overdue and info.address not in successors):
                started.append(info.id)
        self.draining.update(started)
        return started


def retiring_nodes(state: ClusterState, plan: CheckPlan) -> list[Node]:
    """Return the delisted nodes that have not left yet."""
    return [node for name in plan.delisted if (node := state.nodes.get(name)) and node.phase is not Phase.LEFT]


def is_finishing_flows(node: Node) -> bool:
    """Return whether a retiring node gets no new flows and may leave once its open ones have ended."""
    return node.keeps_flows or (node.phase is Phase.DRAINING and node.info.leaving)


def may_leave(state: ClusterState, node: Node, flows_left: Mapping[str, int | None]) -> bool:
    """Return whether the leader may dismiss a retiring node.

    `flows_left` has the node's flows by load balancer, with None where the number is unknown. It is needed only for a
    node that `is_finishing_flows`.
    """
    if not is_finishing_flows(node):
        return not node.phase.forwards
    return all(flows == 0 for address, flows in flows_left.items() if may_have_flows(state, address))


def may_have_flows(state: ClusterState, load_balancer: str) -> bool:
    """Return whether a drain needs a load balancer's count, even if that one does not answer.

    Only the holder of a floating address counts its flows. So a holder is needed even if the leader has lost it.
    """
    known = state.load_balancers.get(load_balancer)
    return bool(known and known.alive) or any(floating.holder == load_balancer for floating in state.floating.values())


def _joining_addresses(state: ClusterState, plan: CheckPlan, failing: Set[Subject]) -> set[str]:
    """Return the addresses of the listed nodes that get no traffic yet, and have not failed all of their checks."""
    return {
        node.info.address
        for name, node in plan.nodes.items()
        if not node.delisted
        and (name not in state.nodes or state.nodes[name].phase in (Phase.JOINING, Phase.LEFT))
        and any((name, key) not in failing for key in node.checks)
    }
