"""Divides the SNAT ports of UDP flows among the load balancers. bpf/failover/port_shares.h explains why."""

from collections.abc import Collection, Mapping

from gale.core.state.cluster_state import ClusterState
from gale.core.versions import BORROWED_PORTS_SINCE, FLOW_PROGRESS_SINCE

PORTS = range(1_024, 65_536)
TOLERATED_GAP_MS = 5_000
TOLERATED_DELAY_MS = 4_000
"""STREAM_DELAY_MAX reserves ports for long enough to cover such a gap, and a copy that is this late."""


def udp_port_share(me: str, members: Collection[str]) -> range:
    """Return the ports that a load balancer prefers for UDP flows. The range is empty if it is alone and has all."""
    ordered = sorted({me, *members})
    if len(ordered) == 1:
        return range(0)
    size = len(PORTS) // len(ordered)
    return PORTS[ordered.index(me) * size :][:size]


def has_older_versions(state: ClusterState) -> bool:
    """Return whether some load balancer does not send the progress of flows."""
    return bool(state.why_unsupported(FLOW_PROGRESS_SINCE))


def may_borrow_ports(state: ClusterState) -> bool:
    """Return whether every load balancer allows for flows that another one has opened from its share."""
    return not state.why_unsupported(BORROWED_PORTS_SINCE)


class ReplicationGaps:
    """ReplicationGaps notices when this load balancer has been missing the flows of an address for too long.

    A UDP flow from its own ports may be going on at the holder then, although it seems to expire here.
    """

    def __init__(self) -> None:
        self._covered_ms: dict[str, int] = {}
        """Up to this time, the flows of each address are known here, or their ports have been reserved."""

    def update(self, lags_ms: Mapping[str, int], now_ms: int) -> dict[str, int]:
        """Return the length of the gap for each address whose ports have to be reserved again now.

        `lags_ms` says for each address how far the local flows lag behind those of its holder.
        """
        gaps_ms = {address: now_ms - self._covered_ms.get(address, now_ms) for address in lags_ms}
        overdue_ms = {address: gap_ms for address, gap_ms in gaps_ms.items() if gap_ms > TOLERATED_GAP_MS}
        self._covered_ms = {
            address: now_ms if address in overdue_ms else now_ms - min(gaps_ms[address], lag_ms)
            for address, lag_ms in lags_ms.items()
        }
        return overdue_ms
