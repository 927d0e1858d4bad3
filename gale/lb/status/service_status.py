"""Writes the line that `systemctl status gale-lb` shows."""

from collections.abc import Callable, Collection

from gale.core.state.cluster_state import Phase
from gale.core.state.listed_nodes import nodes_to_show
from gale.core.status.load_balancers import load_balancer_row
from gale.core.status.names import short_names, with_names
from gale.core.status.terms import serving_role
from gale.lb.loop.local import LocalLoadBalancer
from gale.types import ConsensusStatus


def service_status(
    lb: LocalLoadBalancer, attached: bool, is_ready: Callable[[ConsensusStatus], bool], leased: Collection[str]
) -> str:
    """Return the status line. `attached` says whether the programs forward, and `leased` has the held addresses."""
    consensus, nodes = lb.consensus.status(), nodes_to_show(lb.state).values()
    if not attached:
        missing = "catching up with the log" if consensus.quorum else "waiting for a majority of the load balancers"
        return f"starting: {missing}"
    healthy = sum(node.phase is Phase.ROUTING for node in nodes)
    leader = f"Raft leader {consensus.leader}" if consensus.quorum else "NO QUORUM: no changes can be committed"
    leader = with_names(leader, short_names(consensus.host_names))
    floating, role = lb.state.shared.floating, "forwarding"
    if not any(address.routed for address in floating):  # With BGP, only the whole status knows the role.
        own = load_balancer_row(lb.state, lb.address, consensus, 0, consensus.learner)
        ready = is_ready(consensus)
        role = serving_role(own.role, bool(leased) or (ready and not floating), ready, own.drained)
    return f"{role}; {healthy} of {len(nodes)} nodes healthy; {leader}"
