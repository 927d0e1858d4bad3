"""Decides when a load balancer may load new programs and swap them in.

Loading can block a core for longer than BFD waits, and a swap in native XDP makes some cards reset their link. So the
load balancers go in the order of their addresses, but holders of floating addresses go last. Each reports its stage
to the others. Every wait is bounded, so that a dead, hung or older peer only delays a change.
"""

from collections.abc import Container, Mapping
from typing import NamedTuple

from gale.core.state.cluster_state import ClusterState

IDLE, PREPARING, SWAPPING = range(3)
"""A load balancer is PREPARING until its turn, and SWAPPING while it loads and until it could take over again."""
TURN_MS = 12_000  # A turn ends this long after the swap, even if the link has not returned.
SETTLE_MS = 800  # In native XDP it lasts at least this long after the swap, because the carrier may go late.
ANSWER_MS = 1_000  # A peer gets this long to apply the commit and report. Versions before 0.9.0 never report.


class SwapReport(NamedTuple):
    """A SwapReport has the sender's stage after the log entry `applied`. The receiver replaces the time by its own."""

    sent_ms: int = 0
    stage: int = IDLE
    applied: int = 0


def awaited(
    state: ClusterState, served: Container[str], me: str, own: SwapReport, heard: Mapping[str, SwapReport], now_ms: int
) -> str:
    """Return a peer that this load balancer has to wait for, or an empty string if it is its turn.

    `own` is its report from when it began to wait. Only the floating addresses in `served`, which the running programs
    have, count for the order.
    """
    holders = {floating.holder for name, floating in state.floating.items() if name in served}
    order = sorted({*state.load_balancers, me}, key=lambda address: (address in holders, address))
    for position, peer in enumerate((address for address in order if address != me), 1):
        report, goes_first = heard.get(peer, SwapReport()), order.index(peer) < order.index(me)
        age_ms, limit_ms = now_ms - report.sent_ms, 0
        # The limits grow with the position, so that those who wait for a hung peer do not all give up together.
        if report.stage == SWAPPING and age_ms < TURN_MS:  # The reset may silence the peer.
            limit_ms = (position + 1) * TURN_MS
        elif goes_first and report.stage == PREPARING and age_ms < 2 * ANSWER_MS:
            limit_ms = position * TURN_MS
        elif goes_first and report.applied < own.applied:  # It may not know yet that it needs new programs.
            limit_ms = ANSWER_MS
        if now_ms - own.sent_ms < limit_ms:
            return peer
    return ""
