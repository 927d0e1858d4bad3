"""Combines the configuration from its owners, and previews, commits and undoes their changes.

An owner is a source of configuration, such as lb.toml, an operator or a Kubernetes cluster. Each service, listed node
and floating address belongs to exactly one owner, and no other may change it. A change affects the entries of one
owner, and those that it expressly takes from another. It is accepted or refused as a whole, and a large one is staged
in parts. Each committed change becomes a revision in the history. Until the first change, the leader's file is in force
(state/legacy.py).
"""

import heapq
import re
from collections.abc import Iterator, KeysView, Mapping
from dataclasses import dataclass, replace
from typing import Any

from gale.core.admin.admin_commands import WHY_MAX
from gale.core.changes.validation import Reserved, validate_config
from gale.core.config.config_change import FILE, LONG_LISTS, OPERATOR, Change, Revision, has_long_lists, joined
from gale.core.config.keys import InvalidKeyError, from_table, keys_of, read_key, require, to_table, within
from gale.core.config.networks import SHOWN_MAX
from gale.core.config.service import NO_MEMBERS, FloatingAddress, Member, Service
from gale.core.config.shared_config import SharedConfig, SharedEntry, label, pairs_of, table_of
from gale.core.dns.expansion import expanded, in_use
from gale.core.state.cluster_state import ClusterState, Reference
from gale.core.state.commands import Configure
from gale.core.state.legacy import NO_CONFIG_YET
from gale.core.state.outcome import Applied, Outcome, Rejected
from gale.core.state.state_builder import CAUSE_MAX, StateBuilder
from gale.core.steps import Steps
from gale.core.text.listing import abridged
from gale.core.versions import CONFIGURATION_SINCE, REDACTION_SINCE

HISTORY_MAX = 100  # revisions
HISTORY_SIZE_MAX = 20_000  # This limits the sum of Change.size over the history. The last revision always stays.
PARTS_MAX = 1_024
EVENTS_MAX = 20  # One change records events for this many entries, and counts the rest.
HEALTH = "node_health"


@dataclass(frozen=True, slots=True)
class Preview:
    """A Preview is the configuration that a change would lead to, and the change that would undo it."""

    owners: Mapping[str, SharedConfig]
    shared: SharedConfig
    changed: Mapping[str, str]  # For each label, this is "added", "removed", or the keys that differ.
    undo: Change

    @property
    def differences(self) -> tuple[str, ...]:
        return tuple(f"{name}: {how}" for name, how in self.changed.items())


def owner_of(state: ClusterState, name: str) -> str:
    """Return the owner of the entry with a label such as "service web", or an empty string if there is none."""
    owners = state.owners or {FILE: state.shared}
    return next((owner for owner, shared in owners.items() if name in shared.entries), "")


def separable(state: ClusterState, owner: str) -> set[str]:
    """Return the labels of an owner's entries that can go to another owner one by one.

    Those are the services that use none of the owner's nodes. Nodes and floating addresses may serve several services.
    """
    owned, written = state.owners.get(owner, SharedConfig()), state.shared.written
    bound = {service.name for node in owned.nodes for service in written.services_naming(node.name, node.address)}
    return {label(service) for service in owned.services if service.name not in bound}


def why_change_refused(state: ClusterState, change: Change) -> str:
    """Return why a command cannot make this change now, regardless of its content, or an empty string if it can."""
    if reason := state.why_unsupported(CONFIGURATION_SINCE):
        return reason
    if not state.config_in_log:
        return NO_CONFIG_YET
    if change.owner == FILE and state.enforced:
        return "with enforce_single_configuration, commands cannot change entries of lb.toml: edit the files"
    return _outdated(state, change)


def _outdated(state: ClusterState, change: Change) -> str:
    if change.base not in (0, state.revision):
        return f"the configuration is at revision {state.revision}, no longer at {change.base}: review it and retry"
    return ""


def with_file_defaults(state: ClusterState, change: Change) -> Change:
    """Complete a command's entries with what they would inherit from the rest of lb.toml."""
    if change.base and replace(change, base=0) in (revision.undo for revision in state.history):
        return change  # An undo has its entries from the log, where they are complete.
    floating = tuple(replace(address, routed=bool(state.shared.routed)) for address in change.floating)
    if change.owner != FILE:
        return replace(change, floating=floating)
    remaining = () if change.whole else state.file.floating
    default_addresses = SharedConfig(floating=floating + remaining).default_addresses
    return replace(
        change,
        floating=floating,
        services=tuple(service.with_default_addresses(default_addresses) for service in change.services),
    )


def preview_change(state: ClusterState, change: Change, reserved: Reserved, unredacted: bool = False) -> Steps[Preview]:
    """Validate a change, and compute its result without applying it. Raises InvalidKeyError.

    `unredacted` is as for `pairs_of`.
    """
    owner = change.owner
    named = re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._/-]{0,63}", owner)
    require(named, "owner", owner, "write up to 64 letters, digits and . _ - /")
    require(owner == FILE or change.health in (None, state.shared.health), HEALTH, None, f"belongs to {FILE}")
    before = state.owners.get(owner, SharedConfig())
    others = {name: other for other in state.owners if other != owner for name in state.owners[other].entries}
    incoming = change.shared.entries if change.takes else {}
    taken = {name: others.pop(name) for name in change.takes if name in others and name in incoming}
    after = yield from _apply_to_owner(state, before, change, others)
    owners = {**state.owners, owner: after}
    owners |= {other: owners[other].without(taken) for other in set(taken.values())}
    owners = {name: owned for name, owned in owners.items() if owned.entries or name == FILE}
    shared = merged(owners, state.shared)
    # The changed entries are validated last, so that an error is about them, and names the owner who came first.
    changed: dict[str, str] = {}
    for name in {**before.entries, **after.entries}:
        old, new = before.entries.get(name), after.entries.get(name)
        if old is not new and old != new:
            if name in taken:
                old, new = state.shared.entries[name], shared.entries[name]
                edit = "" if old == new else f"; {_describe_change(old, new, unredacted)}"
                changed[name] = f"owner {taken[name]} -> {owner}{edit}"
            elif old is None:
                changed[name] = "added"
            elif new is None:
                changed[name] = "removed"
            else:
                changed[name] = _describe_change(old, new, unredacted)
            yield

    def describe(entry: SharedEntry) -> str:
        return f"{label(entry)} of {others[label(entry)]}" if label(entry) in others else label(entry)

    yield from validate_config(shared, reserved, lambda entry: f"{describe(entry)}: ", changed, others, state)
    if after.health != before.health:
        changed[HEALTH] = _describe_change(before.health, after.health)
    undo = _undoing(state, owner, changed.keys(), taken)
    return Preview(owners, expanded(shared, state.answers, state.shared), changed, undo)


def _undoing(state: ClusterState, owner: str, changed: KeysView[str], taken: Mapping[str, str]) -> Change:
    """Return the change that restores the entries with these labels. `taken` has the former owners of some of them.

    A change has one owner. So entries go back to theirs only if nothing else has changed, and otherwise just get their
    values back.
    """
    gives_back = taken.keys() == changed and len(set(taken.values())) == 1
    if gives_back:
        (owner,) = set(taken.values())
    before = state.owners.get(owner, SharedConfig())
    known = {name: state.shared.entries[name] for name in taken} | dict(before.entries)
    former = SharedConfig.of(before.health, (known[name] for name in changed if name in known))
    added = tuple(name for name in changed if name not in known and name != HEALTH)
    health = before.health if HEALTH in changed else None
    takes = tuple(changed) if gives_back else ()
    return Change(owner, former.services, former.floating, former.nodes, health, added, takes=takes)


def effects(state: ClusterState, preview: Preview) -> tuple[str, ...]:
    """Return the differences, and a line for each service that changes with them although the change does not name it.

    For example, the first floating address moves the services of all owners that have no `addresses`."""
    before = state.shared.by_name
    indirect = (
        f"{name} of {owner_of(state, name)}: {_describe_change(old, new)}"
        for new in preview.shared.services
        if (old := before.get(new.name, new)) is not new and (name := label(new)) not in preview.changed
    )
    return (*preview.differences, *indirect)


def _apply_to_owner(
    state: ClusterState, before: SharedConfig, change: Change, others: Mapping[str, str]
) -> Steps[SharedConfig]:
    """Return the owner's entries after the change. Unchanged entries remain the same objects.

    `others` has the owners of the entries that the change must leave alone.
    """
    entries = {} if change.whole else dict(before.entries)
    seen: set[str] = set()
    for name in change.remove:
        require(name not in others, name, None, f"belongs to {others.get(name)}: remove it there")
        entries.pop(name, None)
    incoming: tuple[SharedEntry, ...] = (*change.services, *change.floating, *change.nodes)
    for entry in incoming:
        name = label(entry)
        require(name not in seen, name, None, "is there twice")
        seen.add(name)
        if name in others:  # An exported file repeats the entries of other owners.
            repeats = change.owner == FILE and entry == state.shared.entries.get(name)
            remedy = "change it there, or choose another name"
            if (change.owner, others[name]) == (FILE, OPERATOR):
                remedy = "run gale-ctl config adopt first, which hands it to lb.toml"
            require(repeats, name, None, f"belongs to {others[name]}: {remedy}")
        elif entry == before.entries.get(name):
            entries[name] = before.entries[name]
        else:
            with within(f"{name}: "):
                entries[name] = yield from validate_entry(entry, change.owner)
        yield
    health = before.health
    if change.health and change.owner == FILE:
        health = read_key(HEALTH, lambda keys: from_table(type(health), keys), to_table(change.health))
    return SharedConfig.of(health, entries.values())


def validate_entry(entry: SharedEntry, owner: str) -> Steps[SharedEntry]:
    """Validate an entry by the rules of a file. Lists that may be long are validated in batches."""
    if not isinstance(entry, Service) or not has_long_lists(entry):
        return _checked(entry, owner)
    lists: dict[str, Any] = {}
    for name, batches in LONG_LISTS.items():
        _, declaration = keys_of(Service)[name]
        read: list[str] = []
        for batch in batches(getattr(entry, name)):
            read += read_key(name, declaration.read, batch)
            yield
        lists[name] = tuple(read)
    # One name is enough for the rules that depend on whether there are any.
    return replace(_checked(replace(entry, allow=(), deny=(), server_names=entry.server_names[:1]), owner), **lists)


def _checked(entry: SharedEntry, owner: str) -> SharedEntry:
    """Validate an entry by writing it as a table and reading it again. Only lb.toml may have checks by command."""
    read: SharedEntry = from_table(type(entry), table_of(entry))
    runs = "a check by command runs on the load balancers, so only lb.toml may have one"
    require(owner == FILE or not SharedConfig.of(SharedConfig().health, [entry]).commands, "check", None, runs)
    return (
        replace(read, routed=entry.routed)
        if isinstance(read, FloatingAddress) and isinstance(entry, FloatingAddress)
        else read
    )


def _describe_change(old: object, new: object, unredacted: bool = False) -> str:
    before, after = pairs_of(old, unredacted), pairs_of(new, unredacted)
    keys = [key for key in {**before, **after} if before.get(key) != after.get(key)]
    changes = {key: _key_change(key, before.get(key, ""), after.get(key, "")) for key in keys}
    if "server_names" in changes and isinstance(old, Service) and isinstance(new, Service):
        changes["server_names"] = _names_change(set(old.server_names), set(new.server_names))
    return "; ".join(changes.values()) or "changed"


def _names_change(before: set[str], after: set[str]) -> str:
    """List the first few server names that go and that come, and count the others."""
    words = ["server_names"]
    for sign, names in (("-", before - after), ("+", after - before)):
        words += (sign + name for name in heapq.nsmallest(SHOWN_MAX, names))
        if len(names) > SHOWN_MAX:
            words.append(f"and {len(names) - SHOWN_MAX} more")
    return " ".join(words)


def _key_change(key: str, before: str, after: str) -> str:
    old, new = set(before.split(",")), set(after.split(","))
    if key == "nodes" and old & new and old != new:
        return " ".join(
            [key, *(f"-{member}" for member in sorted(old - new)), *(f"+{member}" for member in sorted(new - old))]
        )
    return f"{key} {before or 'none'} -> {after or 'none'}"


def merged(owners: Mapping[str, SharedConfig], before: SharedConfig) -> SharedConfig:
    """Combine the entries of all owners. Entries that `before` has too remain the same objects."""
    file = owners[FILE]
    order = sorted(owners, key=lambda owner: (owner != FILE, owner))
    entries = []
    for owner in order:
        for entry in _resolved(owners[owner], file):
            old = before.entries.get(label(entry), entry)
            entries.append(old if old == entry else entry)
    return SharedConfig.of(file.health, entries)


def _resolved(shared: SharedConfig, file: SharedConfig) -> Iterator[SharedEntry]:
    """Yield one owner's entries as they take effect among those of all owners.

    A service without addresses gets its owner's floating addresses, or else the file's.

    A service without `nodes` normally uses every node. That is right for the nodes of lb.toml, but another owner's
    nodes must not end up in foreign services. So they are written into the `nodes` of their owner's services, and each
    of them is restricted to the services that name it.
    """
    default_addresses = shared.default_addresses or file.default_addresses
    services: list[Service] = []
    owners_nodes = [node for node in shared.nodes if node.agentless] if shared is not file else []
    for service in shared.services:
        nodes = service.nodes
        own = [] if nodes else [node for node in owners_nodes if not node.services or service.name in node.services]
        if own:
            members = (Member(node.name) for node in own if service.takes_implicitly(node.name, node.address))
            nodes = tuple(members) or NO_MEMBERS
        # The file's services got their addresses when it was read.
        service = service.with_default_addresses(() if shared is file else default_addresses)
        services.append(service if nodes == service.nodes else replace(service, nodes=nodes))
    yield from services
    yield from shared.floating
    resolved = SharedConfig(services=tuple(services))
    for node in shared.nodes:
        if shared is file or not node.agentless:
            yield node
        else:
            names = tuple(dict.fromkeys(service.name for service in resolved.services_naming(node.name, node.address)))
            # The key `services` of a node allows at most 64 names (listed_node.py).
            yield replace(node, services=names[:64], named_only=not names)


def apply_configure(draft: StateBuilder, command: Configure, proposer: str) -> Steps[Outcome]:
    """Stage one part of a change, or with its last part validate and commit the whole change."""
    state = draft.state
    parts = (*(state.staged.get(proposer, ()) if command.part else ()), command.change)
    draft.staged = {other: staged for other, staged in state.staged.items() if other != proposer}
    if len(parts) != command.part + 1 or len(parts) > PARTS_MAX:
        return Rejected(f"the parts of a change must arrive in order, and there may be at most {PARTS_MAX}")
    if command.more:
        draft.staged = {**draft.staged, proposer: parts}
        return Applied()
    change = joined(parts)
    is_from_file = bool(command.file)  # The field holds the digest of the proposer's lb.toml.
    if is_from_file:
        # Releases before MERGING_SINCE never set the `base` of a file's change, so `_outdated` rejects nothing in their
        # logs, and needs no test of the version.
        reason = state.why_unsupported(CONFIGURATION_SINCE) or _outdated(state, change)
    else:
        reason = why_change_refused(state, change)
    if reason:
        return Rejected(reason)
    if not state.config_in_log and not (change.whole and change.owner == FILE and state.reference):
        return Rejected("the first change must be the leader's whole lb.toml")
    # A file that was not edited changes nothing, unless it is the first configuration. Only its digest is recorded.
    only_records_digest = is_from_file and not command.edited and state.config_in_log
    if not only_records_digest:
        try:
            # Older replicas must record the same texts. `redact_record` removes the secrets when those are shown.
            preview = yield from preview_change(
                state, change, Reserved(), unredacted=bool(state.why_unsupported(REDACTION_SINCE))
            )
        except InvalidKeyError as error:
            return Rejected(str(error))
        if preview.changed or not state.config_in_log:
            _commit(draft, change.owner, preview, command.audit.why[:WHY_MAX])
    if is_from_file:
        draft.files = {**state.files, proposer: command.file}
    return Applied(draft.new_events())


def _commit(draft: StateBuilder, owner: str, preview: Preview, why: str) -> None:
    """Put a previewed change in force as the next revision, trim the history, and record the events."""
    state, lines = draft.state, preview.differences
    number = state.revision + 1
    summary = "; ".join(abridged(lines, 3))[:CAUSE_MAX]
    undo = preview.undo if state.config_in_log else Change(owner)
    history = [*state.history, Revision(number, draft.clock_ms, owner, draft.who, why, summary, undo)][-HISTORY_MAX:]
    while len(history) > 1 and sum(revision.undo.size for revision in history) > HISTORY_SIZE_MAX:
        del history[0]
    cause = f"revision {number}, of {owner}{f': {why}' if why else ''}"
    if state.file.hash != preview.owners[FILE].hash:
        draft.record("reference configuration", state.file.hash, preview.owners[FILE].hash, cause)
    if state.config_in_log:
        for name, how in list(preview.changed.items())[:EVENTS_MAX]:
            subject = f"listed {name}" if name.startswith("node ") else name
            if how in ("added", "removed"):
                draft.record(subject, "none" if how == "added" else "configured", how, cause)
            else:
                draft.record(subject, "configured", "changed", f"{cause}; {how}")
        if len(lines) > EVENTS_MAX:
            draft.record("configuration", "configured", "changed", f"{cause}; {len(lines) - EVENTS_MAX} more entries")
    draft.owners = preview.owners
    draft.answers = in_use(preview.shared, state.answers)
    draft.history = tuple(history)
    # The Reference is the configuration in force.
    draft.put_reference(Reference(preview.shared, state.enforced))


def undo(state: ClusterState, number: int = 0) -> Change:
    """Return the change that undoes a revision, or with 0 the last one. Raises ValueError if that is impossible."""
    number = number or state.revision
    if number <= 1:
        raise ValueError("the first configuration cannot be undone: there was none before it")
    revision = next((candidate for candidate in state.history if candidate.number == number), None)
    if revision is None:
        raise ValueError(f"the history has no revision {number}: gale-ctl config history lists those that it has")
    if not revision.undo.owner:
        raise ValueError(f"revision {number} is a restore: to undo it, restore the file that gale-ctl restore named")
    touched = _touched(revision.undo)
    for later in state.history:
        if later.number > number and (both := touched & _touched(later.undo)):
            # A later revision is no obstacle if the entries are again as they were before it.
            now = state.owners.get(later.undo.owner, SharedConfig())
            restored = {**later.undo.shared.entries, HEALTH: later.undo.health}
            for name in sorted(both):
                if restored.get(name) != (now.health if name == HEALTH else now.entries.get(name)):
                    raise ValueError(f"revision {later.number} has changed {name} since: undo that first")
            touched -= both
    return replace(revision.undo, base=state.revision)


def _touched(change: Change) -> set[str]:
    return {*change.shared.entries, *change.remove, *([HEALTH] if change.health else [])}
