"""Decides whether /readyz says that this load balancer reaches no node, so that clients should be sent elsewhere.

A condition that is the same on all load balancers is no reason: a client would then find none. So without any routing
node the answer is "ready".
"""

from gale.core.state import ClusterState, Phase

ON_LOAD_BALANCER = (
    "is an address of a load balancer, which cannot forward to its own machine: run the server on another machine, or"
    " in a container with an address of its own"
)


def cut_off(state: ClusterState, me: str, no_way: str, quorum: bool, deaf: bool) -> str:
    """Why this load balancer reaches no node; empty if it may reach one.

    no_way  why the kernel has no route to any node; empty if it has one
    deaf    neither a node nor a load balancer was heard for `checks_timeout`
    """
    routing = [node for node in state.nodes.values() if node.phase is Phase.ROUTING]
    if not routing:
        return ""
    if no_way:
        return f"it reaches none of the nodes, of which {len(routing)} route: {no_way}"
    # The others hear nodes that this one does not. Nodes that never reported here have no entry, and do not count.
    if quorum and all(node.checks.get(me) == 0 for node in routing):
        return f"it hears none of the nodes, of which {len(routing)} route: the other load balancers do"
    # Silence of the nodes alone proves nothing: all agents may have been stopped while the services go on.
    if deaf and not quorum:
        return "it hears neither a node nor another load balancer: is its private interface connected?"
    return ""
