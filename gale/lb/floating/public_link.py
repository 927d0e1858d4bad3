"""Keeps what this load balancer's probes have shown, for the ReachMonitor and the PartnerWatch."""

from gale.core.floating.evidence.own_reach import OwnReach
from gale.core.state.cluster_state import ClusterState
from gale.dataplane.floating.public_network import PublicNetwork
from gale.lb.loop.local import LocalLoadBalancer


def shares_public_link(state: ClusterState) -> bool:
    """Return False for routed addresses. Each load balancer may then have a link and a router of its own."""
    return any(not address.routed for address in state.shared.floating)


class PublicLink:
    """A PublicLink sends probes through `network`, and has the results so far in `own`."""

    def __init__(self, lb: LocalLoadBalancer, network: PublicNetwork) -> None:
        self._lb = lb
        self.network = network
        self.own = OwnReach(lb.address)

    def forget(self) -> None:
        """Discard the results of all probes."""
        self.own = OwnReach(self._lb.address)

    async def probe_last_neighbour(self, timeout_s: float) -> bool | None:
        """Return whether the neighbour that has answered last answers again, or None if that is not known."""
        witness = self.own.witnesses.last_answering
        if witness is None or not shares_public_link(self._lb.state):
            return None
        has_replied = await self.network.probe(witness.address, "", False, timeout_s)
        if has_replied is None:  # The ARP budget is spent. A ping may pass, but its loss proves nothing.
            return await self.network.probe(witness.address, "", True, timeout_s) or None
        return has_replied
