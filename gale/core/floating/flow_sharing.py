"""Decides with which peers a load balancer synchronises flows, and how long it waits for theirs after a start."""

from collections.abc import Collection, Mapping
from enum import Enum, auto

from gale.core.state import ClusterState

INITIAL_SYNC_TIMEOUT_MS = 10_000
"""After its start, a load balancer waits at most this long for its peers' flows before it may hold addresses."""
SILENT_MS = 1_000
"""A peer that has sent nothing for this long counts as silent."""
LATE_EXPORT_MS = 4_000
"""A former holder looks for new flows for this long, because its kernel opens them until another one takes over."""
POLL_INTERVAL_S = 0.05
"""This is the shortest pause between two polls for new flows."""
POLL_CPU_SHARE = 0.03
"""Polling for new flows may take this share of one processor."""


class SyncProgress(Enum):
    """SyncProgress says how much of a peer's flows this load balancer has received."""

    SILENT = auto()  # The peer does not respond.
    IN_PROGRESS = auto()  # The peer has not sent all its flows yet.
    COMPLETE = auto()  # The peer has sent all its flows once, or its version sends none.


def flow_sync_peers(state: ClusterState, me: str) -> dict[str, str]:
    """Map each other load balancer that may hold a floating address to the address of its API."""
    return {
        address: known.api
        for address, known in state.load_balancers.items()
        if address != me and known.alive and state.in_force(known.shared).floating
    }


def why_flows_incomplete(holders: Collection[str], progress: Mapping[str, SyncProgress], up_ms: int) -> str:
    """Return why this load balancer must not get floating addresses yet, or an empty string if it may.

    It waits for flows only while every address has a holder that responds, because otherwise it may be needed at once.
    `holders` has the holders of all floating addresses, and `up_ms` is the time since it started forwarding.
    """
    if up_ms >= INITIAL_SYNC_TIMEOUT_MS or any(
        progress.get(holder, SyncProgress.SILENT) is SyncProgress.SILENT for holder in holders
    ):
        return ""
    sending = sorted({holder for holder in holders if progress[holder] is SyncProgress.IN_PROGRESS})
    return f"it has not received all flows from {', '.join(sending)} yet" if sending else ""


def poll_pause_s(busy_s: float) -> float:
    """Return the pause after a poll for new flows that took `busy_s` seconds of processor time."""
    return max(POLL_INTERVAL_S, busy_s * (1 / POLL_CPU_SHARE - 1))
