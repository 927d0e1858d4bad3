"""Decides what a load balancer's lb.toml changes in the cluster's configuration.

The log knows the digest of the file that each load balancer loaded last (ClusterState.files), and the load balancer
keeps that file's content. An edit is the difference between the two files, and merge.py merges it into the cluster's
configuration. The log receives only the outcome, as an ordinary change, so replicas of version 0.4 can apply it.

A file from `gale-ctl config export` also has copies of other owners' entries. An edit of a service that was made with
gale-ctl hands that service to the file. An edit of any other copy is refused, and deleting a copy changes nothing.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from gale.core.changes.merge import Merge, merge_in_steps
from gale.core.changes.owners import merged, owner_of, separable
from gale.core.config.config_change import FILE, OPERATOR, Change
from gale.core.config.shared_config import SharedConfig, SharedEntry
from gale.core.state.cluster_state import ClusterState
from gale.core.steps import Steps
from gale.core.text.listing import abridged, join_some
from gale.core.versions import MERGING_SINCE

CONFLICTS_SHOWN = 5
START_FROM_EXPORT = "start from the output of gale-ctl config export, repeat your edit there, and reload"


class EditRefusedError(ValueError):
    """This error says why an edit cannot be merged, and how to proceed."""


@dataclass(frozen=True, slots=True)
class FileVersion:
    """A FileVersion is the shared part of an lb.toml at one point in time."""

    shared: SharedConfig
    exported: int = 0  # the revision that `gale-ctl config export` wrote into its first line; 0 if there is none
    pinned: frozenset[str] = frozenset()  # the names of the services whose addresses it states explicitly


@dataclass(frozen=True, slots=True)
class FileEdit:
    """A FileEdit is the change that a reloaded file asks of the cluster."""

    change: Change | None  # If this is None, the log only records the file's digest.
    lagging: tuple[str, ...] = ()  # the labels of the entries in which the cluster will still differ from the file


def replaces_all(state: ClusterState, file: SharedConfig, enforced: bool) -> bool:
    """Return whether a file would replace the cluster's configuration instead of being merged into it.

    That is true of a cluster's first file. It is also true if a single configuration is enforced. Load balancers with
    other files then have no contact, so the leader's file is that of a majority.
    """
    return not state.config_in_log or (enforced and file.hash not in (state.file.hash, state.shared.hash))


def replacement(state: ClusterState, me: str, file: SharedConfig, previous: Sequence[FileVersion]) -> Change:
    """Return the change for a file that replaces the configuration. It too takes the services that were edited."""
    last = next((version.shared for version in previous if version.shared.digest == state.files.get(me)), file)
    edited = (name for name, entry in file.entries.items() if entry != last.entries.get(name, entry))
    adoptable = separable(state, OPERATOR)
    return replace(Change.to(FILE, file), takes=tuple(name for name in edited if name in adoptable))


def is_due(state: ClusterState, me: str, file: SharedConfig, *, leads: bool) -> bool:
    """Return whether this load balancer has to propose something for its file."""
    if state.files.get(me) != file.digest:
        return True
    if not (leads and replaces_all(state, file, state.enforced)):
        return False
    # The file may differ only by repeating entries of other owners.
    own = (entry for name, entry in file.entries.items() if owner_of(state, name) in ("", FILE))
    return SharedConfig.of(file.health, own).hash != state.file.hash


def merge_file(
    state: ClusterState, me: str, file: FileVersion, previous: Sequence[FileVersion], started_with: FileVersion
) -> Steps[FileEdit]:
    """Merge a file into the cluster's configuration. Raises EditRefusedError.

    `previous` has the files that this load balancer has kept, the newest first."""
    base = yield from _find_base(state, me, file, previous, started_with)
    bases = [base.shared] if base else []
    copied: dict[str, SharedEntry] = {}
    # An operator who starts from a new export has seen the values of that revision, and may change them.
    if file.exported > (base.exported if base else 0):
        for owners in (owners for number, owners in _past_revisions(state) if number == file.exported):
            bases.append(merged(owners, state.shared))
            # If a program has removed an entry since, the file's copy must not bring it back.
            programs = (owned for owner, owned in owners.items() if owner not in (FILE, OPERATOR))
            copied = {name: bases[-1].entries[name] for owned in programs for name in owned.entries}
    foreign = {
        name: entry for name, entry in {**copied, **state.shared.entries}.items() if name not in state.file.entries
    }
    adoptable = separable(state, OPERATOR)
    merge = yield from merge_in_steps(bases or [file.shared], file.shared, state.file, file.pinned, foreign, adoptable)
    if not bases and merge.lagging:
        raise EditRefusedError(
            "this load balancer no longer has the lb.toml that it loaded last, so it cannot tell your edit from changes"
            f" made elsewhere in {join_some(merge.lagging, 3)}: {START_FROM_EXPORT}"
        )
    if merge.conflicts:
        shown = "; ".join(abridged(list(map(str, merge.conflicts)), CONFLICTS_SHOWN))
        raise EditRefusedError(
            f"the edit conflicts with a change made elsewhere (see gale-ctl config history): {shown}. To keep the"
            f" cluster's value, write it into the file and reload. To replace it, {START_FROM_EXPORT}"
        )
    unedited = base is not None and base.shared.digest == file.shared.digest
    takes = tuple(sorted(adoptable & merge.shared.entries.keys()))
    change = None if unedited else replace(_change_to(state, merge, file.shared), takes=takes)
    deleted = (name for name in (base.shared.entries if base else ()) if name not in file.shared.entries)
    kept = (f"{name} of {owner}" for name in deleted if (owner := owner_of(state, name)) not in ("", FILE))
    return FileEdit(change, (*merge.lagging, *kept))


def _find_base(
    state: ClusterState, me: str, file: FileVersion, previous: Sequence[FileVersion], started_with: FileVersion
) -> Steps[FileVersion | None]:
    """Find the file that this load balancer loaded last. Returns None if its content is lost."""
    digest = state.files.get(me)
    if digest is None:
        if state.members != (me,):
            return started_with  # A new load balancer's first file may be outdated, so it does not count as an edit.
        # The only load balancer has changed its address.
        return previous[0] if previous else replace(file, shared=state.file)
    if digest == file.shared.digest:
        return file
    for version in (*previous, started_with):
        if version.shared.digest == digest:
            return version
    # Version 0.4 kept no files, and a state directory may have been emptied. Most files were once in force as a whole,
    # or were exported, so the history can rebuild them.
    for _, owners in _past_revisions(state):
        if owners[FILE].digest == digest:
            return replace(file, shared=owners[FILE])
        yield
        if len(owners) > 1 and (everything := merged(owners, state.shared)).digest == digest:
            return replace(file, shared=everything)
    return None


def _past_revisions(state: ClusterState) -> Iterator[tuple[int, Mapping[str, SharedConfig]]]:
    """Yield each revision that the history can rebuild, with the entries of its owners, the newest first."""
    owners = state.owners
    yield state.revision, owners
    for revision in reversed(state.history):
        if revision.number > 1:
            undo = revision.undo
            # The revision may have taken an entry, which had only one owner before it too.
            restored = {*undo.shared.entries, *undo.remove}
            owners = {
                owner: owned.without(restored) if owner != undo.owner and owned.entries.keys() & restored else owned
                for owner, owned in owners.items()
            }
            after = owners.get(undo.owner, SharedConfig())
            added = set(undo.remove)
            entries = {name: entry for name, entry in after.entries.items() if name not in added}
            entries.update(undo.shared.entries)
            owners = {**owners, undo.owner: SharedConfig.of(undo.health or after.health, entries.values())}
            yield revision.number - 1, owners


def _change_to(state: ClusterState, merge: Merge, file: SharedConfig) -> Change:
    """Return the change that turns the cluster's entries of lb.toml into the merged ones.

    The log refuses it if another change comes first, and the load balancer then merges again. Version 0.4 does not make
    that test for files, so while it is in the cluster the change names only the entries that differ.
    """
    now, wanted = state.file, merge.shared
    base = 0 if state.why_unsupported(MERGING_SINCE) else state.revision
    if base and not merge.lagging:  # Replacing all entries also gives them the order of the file.
        in_order = (wanted.entries[name] for name in file.entries if name in wanted.entries)
        return replace(Change.to(FILE, SharedConfig.of(wanted.health, in_order)), base=base)
    changed = SharedConfig.of(
        wanted.health, (entry for name, entry in wanted.entries.items() if now.entries.get(name) != entry)
    )
    health = wanted.health if wanted.health != now.health else None
    removed = tuple(name for name in now.entries if name not in wanted.entries)
    return Change(FILE, changed.services, changed.floating, changed.nodes, health, removed, base=base)
