"""Decisions about the flows of floating addresses that load balancers tell each other."""

from collections.abc import Collection, Mapping
from enum import Enum, auto

from gale.core.state import ClusterState

HEARING_MS = 10_000
"""After its start, a load balancer waits at most so long for the others' flows before it may hold addresses."""
SILENT_MS = 1_000
"""A load balancer that has told nothing for so long does not answer."""
NEWS_S = 0.05
"""Between two looks for new flows, at least."""
BUSY_SHARE = 0.03
"""Of a processor: what these looks may take."""


class Hearing(Enum):
    """How far this load balancer is with the flows of another one."""

    SILENT = auto()  # the other one does not answer
    TELLING = auto()  # it has not told all of them yet
    HEARD = auto()  # it has told all of them once, or its version tells none


def load_balancers_to_follow(state: ClusterState, me: str) -> dict[str, str]:
    """Load balancer -> address of its API, for all others that may hold a floating address."""
    return {
        address: known.api
        for address, known in state.load_balancers.items()
        if address != me and known.alive and state.in_force(known.shared).floating
    }


def missing_flows(holders: Collection[str], heard: Mapping[str, Hearing], up_ms: int) -> str:
    """Why this load balancer must not be given floating addresses yet; empty if it may be. `holders`: of all floating
    addresses. `up_ms`: since it forwards.

    It waits only while every address has a holder that answers. Otherwise it may be needed at once."""
    if up_ms >= HEARING_MS or any(heard.get(holder, Hearing.SILENT) is Hearing.SILENT for holder in holders):
        return ""
    telling = sorted({holder for holder in holders if heard[holder] is Hearing.TELLING})
    return f"it has not heard all flows of {', '.join(telling)} yet" if telling else ""


def news_pause_s(busy_s: float) -> float:
    """The pause after a look for new flows that took so much of the processor's time."""
    return max(NEWS_S, busy_s * (1 / BUSY_SHARE - 1))
