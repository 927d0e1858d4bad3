"""Decides when a load balancer may replace its programs in native XDP, which makes some cards reset their link."""

from collections.abc import Container, Mapping
from typing import NamedTuple

from gale.core.state.cluster_state import ClusterState

IDLE, PREPARING, SWAPPING = range(3)  # It is PREPARING while it loads or waits, and SWAPPING until it could take over.
TURN_MS = 12_000  # A turn ends this long after the swap, even if the link has not returned.
SETTLE_MS = 800  # It lasts at least this long, because the carrier may be lost a moment after the swap.
ANSWER_MS = 1_000  # A peer gets this long to apply the commit and report. Versions before 0.9.0 never report.


class SwapReport(NamedTuple):
    """A SwapReport has the sender's stage after the log entry `applied`. The receiver replaces the time by its own."""

    sent_ms: int = 0
    stage: int = IDLE
    applied: int = 0


def awaited(
    state: ClusterState, served: Container[str], me: str, own: SwapReport, heard: Mapping[str, SwapReport], now_ms: int
) -> str:
    """Return a peer that goes first, if any. Holders of `served` addresses go last. `own` has started the wait."""
    holders = {floating.holder for name, floating in state.floating.items() if name in served}
    for position, peer in enumerate(sorted(state.load_balancers.keys() - {me}, key=lambda lb: (lb in holders, lb)), 1):
        report, is_earlier = heard.get(peer, SwapReport()), (peer in holders, peer) < (me in holders, me)
        limit_ms = ANSWER_MS if is_earlier and report.applied < own.applied else 0
        if report.stage == PREPARING and is_earlier and now_ms - report.sent_ms < 2 * ANSWER_MS:
            limit_ms = position * TURN_MS  # Those who wait for a hung peer must not all give up together.
        elif report.stage == SWAPPING and now_ms - report.sent_ms < TURN_MS:  # A reset may silence the peer.
            limit_ms = (position + 1) * TURN_MS
        if now_ms - own.sent_ms < limit_ms:
            return peer
    return ""
