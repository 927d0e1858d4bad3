"""De-duplicates proposals: a proposal takes effect once, however often it arrives (Raft thesis 6.3, client sessions).

The state remembers the last epoch and sequence number of each proposer.
"""

from gale.core.state.cluster_state import ClusterState
from gale.core.state.commands import ProposalId
from gale.core.state.outcome import Repeated, Superseded


def stale(state: ClusterState, origin: ProposalId) -> Repeated | Superseded | None:
    """Return the outcome of a proposal that is a duplicate or outdated, or None if it should be applied."""
    last = state.proposers.get(origin.proposer)
    if last is None:
        # Of the load balancers that were removed, the state remembers only the greatest epoch.
        return Superseded(state.forgotten_epoch) if origin.epoch <= state.forgotten_epoch else None
    epoch, sequence = last
    if origin.epoch < epoch:
        return Superseded(epoch)
    return Repeated() if origin.epoch == epoch and origin.sequence <= sequence else None


def next_epoch(state: ClusterState, me: str, wall_ms: int) -> int:
    """Return the epoch to use after a start, which exceeds the last one even if the clock was set back.

    If the local state is behind, the epoch may be too small. The first proposal is then Superseded.
    """
    last, _ = state.proposers.get(me, (state.forgotten_epoch, 0))
    return max(wall_ms, last + 1)
