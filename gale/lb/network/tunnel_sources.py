"""Chooses the nodes whose tunnels come from `forwarding.tunnel_source`. All others keep this machine's own address.

gale-node drops tunnel packets from addresses that it does not know, so it first has to confirm the prefixes in a check.
An agent that is older than the key never does. A server without the agent has nothing to confirm.
"""

from collections.abc import Callable, Collection, Sequence

from gale.core.conditions import Condition, Severity
from gale.core.config.tunnel_sources import sources_in
from gale.core.state.cluster_state import ClusterState
from gale.core.text.host_port import host_of
from gale.dataplane.dataplane import BpfDataplane
from gale.lb.loop.feature import Feature

IN_USE = Condition("tunnel source", severity=Severity.WARNING, event="forwarding.tunnel_source is not used")


class TunnelSources(Feature):
    """TunnelSources tells the current `programs` of those nodes. It calls `wake` when a check changes them."""

    name = "tunnel_sources"

    def __init__(
        self, prefixes: tuple[str, ...], programs: Callable[[], BpfDataplane], wake: Callable[[], None]
    ) -> None:
        super().__init__()
        self.prefixes = prefixes
        self._sources = frozenset((*sources_in(prefixes, 4), *sources_in(prefixes, 6)))
        self._programs, self._wake = programs, wake
        self._confirmed = set[str]()
        self._chosen = frozenset[str]()
        self._chosen_for: ClusterState | None = None

    def note_check(self, address: str, accepted: Sequence[str]) -> None:
        """Note the prefixes that the agent at an address accepts."""
        if (tuple(accepted) == self.prefixes) != (address in self._confirmed):
            self._confirmed ^= {address}
            self._chosen_for = None
            self._wake()

    def step(self, state: ClusterState) -> None:
        if state is not self._chosen_for:
            self._chosen_for = state
            taken = min(self._sources.intersection(_known_addresses(state)), default="")
            message = taken and f"forwarding.tunnel_source is not used, because it includes {taken}"
            self._conditions.report(IN_USE.because(message, "choose a prefix in which no machine has an address"))
            nodes = () if taken else (node.info for node in state.nodes.values())
            self._chosen = frozenset(
                node.address for node in nodes if node.agentless or node.address in self._confirmed
            )
        self._programs().nodes.spread_tunnels(self._chosen)


def _known_addresses(state: ClusterState) -> Collection[str]:
    nodes = (address for node in state.nodes.values() for address in (node.info.address, node.info.address6))
    return (
        *nodes,
        *map(host_of, state.load_balancers),
        *state.shared.floating_by_address,
        *state.shared.floating_sources,
    )
