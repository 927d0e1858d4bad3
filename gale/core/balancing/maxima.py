"""Works out the maximum of open connections for each member that has one, and who shares it."""

from dataclasses import replace

from gale.core.config.service import Service
from gale.core.forwarding.view import View
from gale.core.state.cluster_state import ClusterState


def with_maxima(state: ClusterState, view: View) -> View:
    """Add the maxima to a view that has its final services. Members without slots are included, as they may return."""
    maxima = {
        service.name: {own.number: own.max_connections for own in members if own.number and own.max_connections}
        for service in view.services
        if service.limits and service.limits.has_maxima and (members := state.members_of(service))
    }
    return replace(view, maxima={name: own for name, own in maxima.items() if own})


def active_load_balancers(state: ClusterState, service: Service) -> int:
    """Return how many load balancers take new connections of a service, and replicate them to each other."""
    if state.shared.routed:
        return max(1, sum(own.alive for own in state.load_balancers.values()))
    floating = (state.shared.floating_by_address.get(address) for address in service.addresses)
    return max(1, len({state.floating[own.name].holder for own in floating if own and own.name in state.floating}))
