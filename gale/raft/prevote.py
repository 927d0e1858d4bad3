"""The vote before an election (pre-vote, Raft thesis 9.6), which the library lacks.

A replica that was cut off and returns must not depose a working leader. Before it raises its term, it asks its peers
whether they would vote for it. Only a majority of yes starts an election.
"""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class LogPosition:
    """How far a replica's log reaches."""

    term: int
    last_log_term: int
    last_log_index: int
    has_leader: bool = False  # it leads, or has just heard from its leader


def would_vote(candidate: LogPosition, voter: LogPosition) -> bool:
    # A replica with a greater term cannot follow the present leader. Only an election brings it back.
    if candidate.term != voter.term:
        return candidate.term > voter.term
    if voter.has_leader:
        return False
    return (candidate.last_log_term, candidate.last_log_index) >= (voter.last_log_term, voter.last_log_index)
