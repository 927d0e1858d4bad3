"""Decides whether /readyz says that this load balancer reaches no node, so that clients should be sent elsewhere.

A condition that is the same on all load balancers is no reason: a client would then find none. So without any routing
node the answer is "ready".
"""

from gale.core.shared_config import SharedConfig
from gale.core.state import ClusterState, Phase


def not_on_load_balancer(shared: SharedConfig, name: str, address: str, services: tuple[str, ...] = ()) -> str:
    """Why this node cannot be on a load balancer's machine; empty if it can."""
    for service, _ in shared.members_on(name, address, services):
        if service.mode != "l4":
            return (
                f"{address} is an address of a load balancer, and service {service.name} has mode {service.mode}:"
                " take l4, or run the server on another machine"
            )
    return ""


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
