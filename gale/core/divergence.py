"""Decides whether two replicas have diverged, and whether one may replace its state by that of the others.

Raft keeps replicas equal only while disks keep what was written, and while every replica computes the same. A state
directory from an old snapshot of a machine breaks the first rule, and a fault of gale or of the memory breaks the
second. Replicas therefore send each other reports, which never enter the log.
"""

from collections import defaultdict
from collections.abc import Callable, Mapping, Set
from dataclasses import dataclass, field

from gale.core.state import ClusterState

CHECKPOINT_MS = 5_000
CHECKPOINT_ENTRIES = 1_024


@dataclass(frozen=True, slots=True)
class StateDigest:
    """A StateDigest holds the hashes of the state's fields after one entry of the log (digest.py)."""

    index: int
    fields: Mapping[str, bytes]


@dataclass(frozen=True, slots=True)
class StateReport:
    """A StateReport is what a replica tells its peers about its copy of the state."""

    applied: int
    logged: int  # the index of the last entry of its log
    leads: bool = False
    learner: bool = False
    event_index: int = 0  # the log index of its last event
    event_ms: int = 0
    digests: tuple[StateDigest, ...] = ()  # the newest last
    # For each peer that the sender has found to differ, this says how.
    differs: Mapping[str, str] = field(default_factory=dict)


def is_checkpoint(before: ClusterState, after: ClusterState, index: int) -> bool:
    """Return whether every replica computes a digest after this entry, so that busy replicas have some in common."""
    return before.clock_ms // CHECKPOINT_MS != after.clock_ms // CHECKPOINT_MS or index % CHECKPOINT_ENTRIES == 0


def last_event(state: ClusterState, index: int) -> tuple[int, int]:
    """Return the index and the time of the last event up to that entry, or zeros if the state no longer has one."""
    return next(((event.index, event.time_ms) for event in reversed(state.transitions) if event.index <= index), (0, 0))


def history_conflict(later: ClusterState, index: int, event: tuple[int, int]) -> str:
    """Say why a state cannot descend from an earlier one, which had applied `index` and had this last event.

    Events outlive the entries of the log, so this also works after the log was compacted."""
    later_event = last_event(later, index)
    return (
        f"they have different events up to entry {index}"
        if later_event[0] and event[0] and later_event != event
        else ""
    )


def difference(state: ClusterState, mine: StateReport, theirs: StateReport, other_leader: bool) -> str:
    """Say how a peer's state differs from this one. The text is empty if nothing shows that it does.

    `other_leader` says that this replica leads, or follows a leader other than the peer.
    """
    own = {digest.index: digest.fields for digest in mine.digests}
    if common := [digest for digest in theirs.digests if digest.index in own]:
        index, fields = common[-1].index, common[-1].fields
        if names := [name for name, digest in own[index].items() if fields.get(name, digest) != digest]:
            return f"{', '.join(names)} differ after entry {index}"
    if theirs.leads and not other_leader and theirs.logged < mine.applied:
        return f"the leader's log ends at entry {theirs.logged}, although entry {mine.applied} was committed"
    if theirs.applied <= mine.applied:
        return history_conflict(state, theirs.applied, (theirs.event_index, theirs.event_ms))
    return ""


def contradicting_majority(
    differing: Mapping[str, StateReport], is_majority: Callable[[Set[str]], bool]
) -> frozenset[str]:
    """Return a majority of peers that agree with each other and differ from this replica, or an empty set.

    Only with such a majority may this replica discard its log. Those peers can elect a leader without it, and at least
    one of them has each entry that was committed with its help.
    """
    equal = defaultdict[object, set[str]](set)
    for peer, report in differing.items():
        for digest in () if report.learner else report.digests:
            equal[digest.index, tuple(sorted(digest.fields.items()))].add(peer)
    for peers in equal.values():
        if is_majority(peers) and not any(peers & differing[peer].differs.keys() for peer in peers):
            return frozenset(peers)
    return frozenset()
