"""Decides whether two replicas have diverged, and whether one may replace its state by that of the others.

Raft keeps replicas equal only while disks keep what was written, and while every replica computes the same. A state
directory from an old snapshot of a machine breaks the first rule, and a fault of gale or of the memory breaks the
second. Replicas therefore send each other reports, which never enter the log.

A report has a hash of each field of the state. Equal states have equal hashes, whether they come from a log or from a
snapshot. States are immutable and share their unchanged parts, so only the nodes, services, slot tables and bans that
changed since the last digest are read.

The hashes cover the names of fields, and replicas of different versions compare them. A field of the state, or of
anything inside it, must therefore never be renamed.
"""

from collections import defaultdict
from collections.abc import Callable, Mapping, Set
from dataclasses import dataclass, field, fields, is_dataclass
from functools import cache
from hashlib import blake2b
from typing import Any

from gale.core.config.config_change import Change, Revision
from gale.core.config.shared_config import SharedConfig
from gale.core.forwarding.ban_table import BanTable
from gale.core.state.cluster_state import ClusterState
from gale.core.steps import Steps

CHECKPOINT_MS = 5_000
CHECKPOINT_ENTRIES = 1_024

DIGEST_BYTES = 8

NOT_COMPARED = frozenset(
    {
        # Versions word these for people differently, and a replica keeps what an earlier version wrote.
        *("transitions", "cause", "summary"),
        # Earlier versions did not store all of these. Any effect that a difference has shows in the other fields.
        *("birth", "load_balancers", "proposers", "forgotten_epoch", "clock_ms"),
        # These repeat other fields.
        *("reference", "addresses"),
    }
)
"""Fields with these names are not hashed, in the state or in anything inside it."""

_COLLECTIONS = (Mapping, tuple, BanTable, SharedConfig, Change, Revision)  # These are hashed in steps, item by item.
# The key is the object's id, which cannot be reused while the object is kept here.
_HashCache = dict[int, tuple[object, bytes]]


@dataclass(frozen=True, slots=True)
class StateDigest:
    """A StateDigest holds the hashes of the state's fields after one entry of the log."""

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


class Digester:
    """A Digester hashes successive states, and caches the hashes of the last state's parts."""

    def __init__(self) -> None:
        self._last: dict[str, tuple[object, bytes, _HashCache]] = {}

    def digest_in_steps(self, state: ClusterState) -> Steps[dict[str, bytes]]:
        """Return a hash for each field that replicas compare."""
        for name in _compared(ClusterState):
            value = getattr(state, name)
            last = self._last.get(name)
            if last is None or last[0] is not value:
                known: _HashCache = {}
                digest = yield from _hash_in_steps(value, last[2] if last else {}, known)
                self._last[name] = value, digest, known
        return {name: digest for name, (_, digest, _) in self._last.items()}


def _hash_in_steps(value: Any, before: _HashCache, known: _HashCache) -> Steps[bytes]:
    """Hash a value. Hashes of its items are taken from `before` where possible, and are added to `known`."""
    if isinstance(value, _COLLECTIONS):
        hasher = blake2b(digest_size=DIGEST_BYTES)
        for key, item in _items(value):
            hasher.update(repr(key).encode() + (yield from _hash_in_steps(item, before, known)))
        return hasher.digest()
    if not (cached := known.get(id(value)) or before.get(id(value))):
        cached = value, blake2b(repr(_canonical(value)).encode(), digest_size=DIGEST_BYTES).digest()
    known[id(value)] = cached
    yield
    return cached[1]


def _items(value: Any) -> list[tuple[object, object]]:
    if isinstance(value, tuple):
        return list(enumerate(value))
    if isinstance(value, Mapping):
        return [(key, value[key]) for key in sorted(value)]
    return [(name, getattr(value, name)) for name in _compared(value.__class__)]


def _canonical(value: Any) -> object:
    """Return the value as lists and scalars, in an order that does not depend on how it was built."""
    if isinstance(value, str):
        return str(value)  # This also converts a member of a StrEnum.
    if isinstance(value, int):
        return int(value)
    if isinstance(value, bytes):
        return blake2b(value, digest_size=DIGEST_BYTES).digest()
    if isinstance(value, frozenset):
        return sorted(value)
    if isinstance(value, tuple):
        return value if all(type(element) is str for element in value) else [_canonical(element) for element in value]
    if is_dataclass(value) or isinstance(value, Mapping):
        return [(key, _canonical(item)) for key, item in _items(value)]
    return value


@cache
def _compared(kind: Any) -> tuple[str, ...]:
    return tuple(field.name for field in fields(kind) if field.compare and field.name not in NOT_COMPARED)
