"""Decisions about the flows of floating addresses that load balancers tell each other."""

from collections.abc import Collection, Mapping
from enum import Enum, auto

from gale.core.state import ClusterState

INITIAL_SYNC_TIMEOUT_MS = 10_000
"""After its start, a load balancer waits at most so long for the others' flows before it may hold addresses."""
SILENT_MS = 1_000
"""A load balancer that has told nothing for so long does not answer."""
POLL_INTERVAL_S = 0.05
"""Between two looks for new flows, at least."""
POLL_CPU_SHARE = 0.03
"""Of a processor: what these looks may take."""


class SyncProgress(Enum):
    """How far this load balancer is with the flows of another one."""

    SILENT = auto()  # the other one does not answer
    IN_PROGRESS = auto()  # it has not told all of them yet
    COMPLETE = auto()  # it has told all of them once, or its version tells none


def flow_sync_peers(state: ClusterState, me: str) -> dict[str, str]:
    """Load balancer -> address of its API, for all others that may hold a floating address."""
    return {
        address: known.api
        for address, known in state.load_balancers.items()
        if address != me and known.alive and state.in_force(known.shared).floating
    }


def why_flows_incomplete(holders: Collection[str], heard: Mapping[str, SyncProgress], up_ms: int) -> str:
    """Why this load balancer must not be given floating addresses yet; empty if it may be. `holders`: of all floating
    addresses. `up_ms`: since it forwards.

    It waits only while every address has a holder that answers. Otherwise it may be needed at once."""
    if up_ms >= INITIAL_SYNC_TIMEOUT_MS or any(
        heard.get(holder, SyncProgress.SILENT) is SyncProgress.SILENT for holder in holders
    ):
        return ""
    telling = sorted({holder for holder in holders if heard[holder] is SyncProgress.IN_PROGRESS})
    return f"it has not heard all flows of {', '.join(telling)} yet" if telling else ""


def poll_pause_s(busy_s: float) -> float:
    """The pause after a look for new flows that took so much of the processor's time."""
    return max(POLL_INTERVAL_S, busy_s * (1 / POLL_CPU_SHARE - 1))
