"""Chooses the floating addresses that a machine probes before it joins as a load balancer."""

from collections.abc import Container
from dataclasses import dataclass

from gale.core.state.cluster_state import ClusterState

PER_SIDE_MAX = 2
"""Switches limit the rate of ARP frames, and one answer is enough."""


@dataclass(frozen=True, slots=True)
class HeldAddresses:
    """HeldAddresses lists, for each side, addresses for which a holder answers ARP or neighbour discovery."""

    public: tuple[str, ...] = ()
    private: tuple[str, ...] = ()


def held_addresses(state: ClusterState, elsewhere: Container[str] = ()) -> HeldAddresses:
    """Return some addresses that must answer. Routed addresses never do, and sources only with a service in mode l4."""
    alive = {address for address, load_balancer in state.load_balancers.items() if load_balancer.alive}
    names = {name for name, floating in state.floating.items() if floating.holder in alive}
    held = [floating for floating in state.shared.floating if floating.name in names]
    has_l4 = any(service.mode == "l4" for service in state.shared.services)
    public = [ip for floating in held if not floating.routed for ip in floating.public if ip not in elsewhere]
    private = [address for floating in held if has_l4 for address in floating.source if address not in public]
    return HeldAddresses(tuple(public[:PER_SIDE_MAX]), tuple(private[:PER_SIDE_MAX]))
