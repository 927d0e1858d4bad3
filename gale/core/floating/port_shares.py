"""Divides the SNAT ports of UDP flows among the load balancers. bpf/failover/port_shares.h explains why."""

from collections.abc import Collection, Mapping

from gale.core.state import ClusterState
from gale.core.versions import FLOW_PROGRESS_SINCE

PORTS = range(1_024, 65_536)
TOLERATED_GAP_MS = 5_000
"""The packet path reserves ports for long enough to cover a gap of this length (STREAM_DELAY_MAX)."""


def udp_port_share(me: str, members: Collection[str]) -> range:
    """Return the ports from which a load balancer opens UDP flows. The range is empty if it is alone and has all."""
    ordered = sorted({me, *members})
    if len(ordered) == 1:
        return range(0)
    size = len(PORTS) // len(ordered)
    return PORTS[ordered.index(me) * size :][:size]


def has_older_versions(state: ClusterState) -> bool:
    """Return whether some load balancer does not send the progress of flows."""
    return bool(state.why_unsupported(FLOW_PROGRESS_SINCE))


class ReplicationGaps:
    """ReplicationGaps notices when an address changes hands while this load balancer is missing its flows.

    A UDP flow from this load balancer's ports may have gone on during the gap, although it seems to have expired here.
    The former holder's stream would have corrected that, but the next holder may not know the flow either.
    """

    def __init__(self, me: str) -> None:
        self._me = me
        self._known: dict[str, tuple[str, int]] = {}
        """This has the holder of each address, and the time up to which this load balancer knows the flows."""

    def update(self, holders: Mapping[str, str], lags_ms: Mapping[str, int], now_ms: int) -> dict[str, int]:
        """Return the length of the gap for each address whose ports have to be reserved again now.

        `holders` has the holder of each address, which is this load balancer only while it serves the address.
        `lags_ms` says how far the copies of each peer's flows lag behind.
        """
        gaps_ms, known = {}, {}
        for address, holder in holders.items():
            former, known_ms = self._known.get(address, (holder, now_ms))
            if holder != former and now_ms - known_ms > TOLERATED_GAP_MS:
                gaps_ms[address], known_ms = now_ms - known_ms, now_ms
            lag_ms = 0 if holder == self._me else lags_ms.get(holder)
            known[address] = holder, known_ms if lag_ms is None else max(known_ms, now_ms - lag_ms)
        self._known = known
        return gaps_ms
