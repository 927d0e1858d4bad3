"""Decides whether the target of a planned move has confirmed that it has the holder's flows.

Every move that can wait needs this confirmation before it enters the log, because the holder gets no more leases from
then on. gale/lb/floating/confirmations.py asks the targets.
"""

from collections.abc import Callable
from enum import Enum, auto
from typing import NamedTuple

from gale.core.floating.ranking import FLOWS_LAG_MAX_MS
from gale.core.state.cluster_state import ClusterState
from gale.core.versions import FLOWS_LAG_SINCE, parse_version

CONFIRMATION_TIMEOUT_S = 4.0
"""After this long without a confirmation, `address move` is refused and a stop goes ahead. Other moves keep waiting."""
OVERDUE_MS = 2_000
"""After this long without a confirmation, the leader warns, and also asks the next best target."""

STARTS = "it starts"
"""Every version gives this as its reason for being ineligible until its programs forward."""
# A holder sends these to the leader as its reason for being ineligible. All versions send the first in these words.
STOPS = "it stops"
STOPS_UNCONFIRMED = "it stops, and no other load balancer has confirmed its flows"


class Move(NamedTuple):
    """A Move is one that the leader wants to make as soon as its target has confirmed the flows."""

    address: str
    holder: str
    target: str


class Confirmation(Enum):
    """A Confirmation says whether the target of a Move has confirmed the flows."""

    AWAITED = auto()
    OVERDUE = auto()
    GIVEN = auto()


Confirm = Callable[[Move], Confirmation]


class ReceivedFlows(NamedTuple):
    """ReceivedFlows is a target's report on one holder's flows. The times are those of the machine that has asked."""

    established_ms: int  # It has every flow that was established before this time.
    sent_ms: int  # It has everything that the holder had sent before this time.

    def confirms(self, wanted_ms: int, now_ms: int) -> bool:
        """Return whether this allows a move that has been wanted since `wanted_ms`.

        Flows keep opening while a move waits, so a target that is still working off a backlog confirms nothing.
        """
        return self.established_ms > wanted_ms and now_ms - self.sent_ms <= FLOWS_LAG_MAX_MS


def can_confirm(state: ClusterState, target: str) -> bool:
    """Return whether a load balancer's version reports which flows it has. An older one gets addresses at once."""
    known = state.load_balancers.get(target)
    return known is not None and parse_version(known.version) >= FLOWS_LAG_SINCE


def must_confirm(state: ClusterState, move: Move) -> list[str]:
    """Return the load balancers that need the holder's flows before a move, beginning with its target.

    Routers spread the holder's clients over all load balancers that have a source address, and not only to the target.
    """
    routed = {address.name for address in state.shared.floating if address.routed}
    holders = {floating.holder for name, floating in state.floating.items() if name in routed}
    alive = {name for name, known in state.load_balancers.items() if known.alive}
    others = sorted(holders & alive - {move.holder, move.target}) if move.address in routed else []
    return [name for name in (move.target, *others) if can_confirm(state, name)]
