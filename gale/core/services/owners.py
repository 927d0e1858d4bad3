"""The shared configuration in the log. Each service, listed node and floating address has one owner.

A change is taken whole or refused whole. Until the first one, the leader's file is in force, as older versions expect.
"""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

from gale.core.access.networks import network_batches, networks
from gale.core.admin_commands import WHY_MAX
from gale.core.commands import Configure
from gale.core.legacy import NO_CONFIG_YET
from gale.core.outcome import Applied, Outcome, Rejected
from gale.core.services.change import FILE, Change, Revision, joined
from gale.core.services.keys import InvalidKeyError, from_table, read_key, require, to_table, within
from gale.core.services.service import NO_MEMBERS, FloatingAddress, Member, Service
from gale.core.services.validation import Reserved, validate_config
from gale.core.shared_config import SharedConfig, SharedEntry, label, pairs_of, table_of
from gale.core.state import ClusterState, Reference
from gale.core.state_builder import CAUSE_MAX, StateBuilder
from gale.core.steps import Steps
from gale.core.versions import CONFIGURATION_SINCE, REDACTION_SINCE

HISTORY_MAX = 100  # revisions
HISTORY_SIZE_MAX = 20_000  # entries and members in them; the last revision always stays
PARTS_MAX = 1_024
EVENTS_MAX = 20  # of one change
HEALTH = "node_health"


@dataclass(frozen=True, slots=True)
class Preview:
    """What a change leads to."""

    owners: Mapping[str, SharedConfig]
    shared: SharedConfig
    changed: Mapping[str, str]  # label -> "added", "removed", or the keys that differ
    undo: Change

    @property
    def differences(self) -> tuple[str, ...]:
        return tuple(f"{name}: {how}" for name, how in self.changed.items())


def owner_of(state: ClusterState, name: str) -> str:
    """`name`: a label, such as "service web". Empty if there is no such entry."""
    owners = state.owners or {FILE: state.shared}
    return next((owner for owner, shared in owners.items() if name in shared.entries), "")


def why_change_refused(state: ClusterState, change: Change) -> str:
    """Why a command cannot make this change, whatever it holds; empty if it can."""
    if reason := state.why_unsupported(CONFIGURATION_SINCE):
        return reason
    if not state.config_in_log:
        return NO_CONFIG_YET
    if change.owner == FILE and state.enforced:
        return "with enforce_single_configuration, commands change nothing of lb.toml: edit the files"
    return _outdated(state, change)


def _outdated(state: ClusterState, change: Change) -> str:
    if change.base not in (0, state.revision):
        return f"the configuration is at revision {state.revision}, no longer at {change.base}: look again"
    return ""


def with_file_defaults(state: ClusterState, change: Change) -> Change:
    """A command's entries, with what they would take from the rest of lb.toml."""
    if change.base and replace(change, base=0) in (each.undo for each in state.history):
        return change  # its entries come from the log
    floating = tuple(replace(each, routed=bool(state.shared.routed)) for each in change.floating)
    if change.owner != FILE:
        return replace(change, floating=floating)
    default_addresses = SharedConfig(
        floating=floating + (() if change.whole else state.file.floating)
    ).default_addresses
    return replace(
        change,
        floating=floating,
        services=tuple(each.with_default_addresses(default_addresses) for each in change.services),
    )


def preview_change(state: ClusterState, change: Change, reserved: Reserved, unredacted: bool = False) -> Steps[Preview]:
    """Raises InvalidKeyError. `unredacted` is as for `pairs_of`."""
    owner = change.owner
    named = re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._/-]{0,63}", owner)
    require(named, "owner", owner, "write up to 64 letters, digits and . _ - /")
    require(owner == FILE or change.health in (None, state.shared.health), HEALTH, None, f"belongs to {FILE}")
    before = state.owners.get(owner, SharedConfig())
    after = yield from _apply_to_owner(state, before, change)
    owners = {**state.owners, owner: after}
    if owner != FILE and not after.entries:
        del owners[owner]
    shared = merged(owners, state.shared)
    # The changed entries come last, so that a refusal is about them, and names the owner who was first.
    changed, others = {}, {name: other for other in owners if other != owner for name in owners[other].entries}
    for name in {**before.entries, **after.entries}:
        old, new = before.entries.get(name), after.entries.get(name)
        if old is not new and old != new:
            changed[name] = (
                "added" if old is None else "removed" if new is None else _describe_change(old, new, unredacted)
            )
            yield

    def called(entry: SharedEntry) -> str:
        return f"{label(entry)} of {others[label(entry)]}" if label(entry) in others else label(entry)

    yield from validate_config(shared, reserved, lambda entry: f"{called(entry)}: ", changed, others)
    former = SharedConfig.of(before.health, (before.entries[name] for name in changed if name in before.entries))
    added = tuple(name for name in changed if name not in before.entries)
    undo = Change(owner, former.services, former.floating, former.nodes, remove=added)
    if after.health != before.health:
        changed[HEALTH], undo = _describe_change(before.health, after.health), replace(undo, health=before.health)
    return Preview(owners, shared, changed, undo)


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


def _apply_to_owner(state: ClusterState, before: SharedConfig, change: Change) -> Steps[SharedConfig]:
    """The owner's entries after the change. Those that stay remain the same objects."""
    others = {name: other for other, shared in state.owners.items() if other != change.owner for name in shared.entries}
    entries, seen = {} if change.whole else dict(before.entries), set[str]()
    for name in change.remove:
        require(name not in others, name, None, f"belongs to {others.get(name)}: remove it there")
        entries.pop(name, None)
    given: tuple[SharedEntry, ...] = (*change.services, *change.floating, *change.nodes)
    for entry in given:
        name = label(entry)
        require(name not in seen, name, None, "is there twice")
        seen.add(name)
        if name in others:  # an exported file repeats the entries of other owners
            repeats = change.owner == FILE and entry == state.shared.entries.get(name)
            require(repeats, name, None, f"belongs to {others[name]}: change it there, or take another name")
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
    """Check an entry by the rules of a file. Its lists may be long, and are checked in portions."""
    if not isinstance(entry, Service) or not entry.network_count:
        return _checked(entry, owner)
    lists: dict[str, Any] = {}
    for name in ("allow", "deny"):
        read: list[str] = []
        for portion in network_batches(getattr(entry, name)):
            read += read_key(name, networks, portion)
            yield
        lists[name] = tuple(read)
    return replace(_checked(replace(entry, allow=(), deny=()), owner), **lists)


def _checked(entry: SharedEntry, owner: str) -> SharedEntry:
    """An entry of the log passes the rules of a file."""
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
    return "; ".join(_key_change(key, before.get(key, ""), after.get(key, "")) for key in keys) or "changed"


def _key_change(key: str, before: str, after: str) -> str:
    old, new = set(before.split(",")), set(after.split(","))
    if key == "nodes" and old & new and old != new:
        return " ".join([key, *(f"-{each}" for each in sorted(old - new)), *(f"+{each}" for each in sorted(new - old))])
    return f"{key} {before or 'none'} -> {after or 'none'}"


def merged(owners: Mapping[str, SharedConfig], before: SharedConfig) -> SharedConfig:
    """The entries of all owners. Those that `before` has too remain the same objects."""
    file = owners[FILE]
    order = sorted(owners, key=lambda owner: (owner != FILE, owner))
    entries = (entry for owner in order for entry in _resolved(owners[owner], file))
    return SharedConfig.of(
        file.health, (old if (old := before.entries.get(label(each), each)) == each else each for each in entries)
    )


def _resolved(shared: SharedConfig, file: SharedConfig) -> Iterator[SharedEntry]:
    """Services without addresses get their owner's floating ones, or the file's. Only the file's nodes take part in
    services of other owners without being named."""
    default_addresses, services = shared.default_addresses or file.default_addresses, list[Service]()
    private = [node for node in shared.nodes if node.address] if shared is not file else []
    for service in shared.services:
        nodes = service.nodes
        if own := [] if nodes else [n for n in private if not n.services or service.name in n.services]:
            nodes = tuple(Member(n.name) for n in own if service.takes_implicitly(n.name, n.address)) or NO_MEMBERS
        service = service.with_default_addresses(
            () if shared is file else default_addresses
        )  # a file's are placed when it is read
        services.append(service if nodes == service.nodes else replace(service, nodes=nodes))
    yield from services
    yield from shared.floating
    services_naming = SharedConfig(services=tuple(services))
    for node in shared.nodes:
        if shared is file or not node.address:
            yield node
        else:
            names = tuple(
                dict.fromkeys(service.name for service in services_naming.services_naming(node.name, node.address))
            )
            yield replace(node, services=names[:64], named_only=not names)


def apply_configure(draft: StateBuilder, command: Configure, proposer: str) -> Steps[Outcome]:
    """A part of apply.py."""
    state = draft.state
    parts = (*(state.staged.get(proposer, ()) if command.part else ()), command.change)
    draft.staged = {other: staged for other, staged in state.staged.items() if other != proposer}
    if len(parts) != command.part + 1 or len(parts) > PARTS_MAX:
        return Rejected(f"a change comes in order, and in at most {PARTS_MAX} parts")
    if command.more:
        draft.staged = {**draft.staged, proposer: parts}
        return Applied()
    change = joined(parts)
    # A file's change has a base only since MERGING_SINCE, so older logs replay as before.
    of_file = state.why_unsupported(CONFIGURATION_SINCE) or _outdated(state, change)
    if reason := of_file if command.file else why_change_refused(state, change):
        return Rejected(reason)
    if not state.config_in_log and not (change.whole and change.owner == FILE and state.reference):
        return Rejected("the leader's file comes first")
    if not command.file or command.edited or not state.config_in_log:
        try:
            # Older replicas must record the same texts. `redact_record` removes the secrets when those are shown.
            preview = yield from preview_change(
                state, change, Reserved(), unredacted=bool(state.why_unsupported(REDACTION_SINCE))
            )
        except InvalidKeyError as error:
            return Rejected(str(error))
        if preview.changed or not state.config_in_log:
            _commit(draft, preview, command.audit.why[:WHY_MAX])
    if command.file:
        draft.files = {**state.files, proposer: command.file}
    return Applied(draft.new_events())


def _commit(draft: StateBuilder, preview: Preview, why: str) -> None:
    state, owner, lines = draft.state, preview.undo.owner, preview.differences
    number = state.revision + 1
    summary = "; ".join([*lines[:3], *([f"and {len(lines) - 3} more"] if len(lines) > 3 else [])])[:CAUSE_MAX]
    undo = preview.undo if state.config_in_log else Change(owner)
    history = [*state.history, Revision(number, draft.clock_ms, owner, draft.who, why, summary, undo)][-HISTORY_MAX:]
    while len(history) > 1 and sum(each.undo.size for each in history) > HISTORY_SIZE_MAX:
        del history[0]
    cause = f"revision {number}, of {owner}{f': {why}' if why else ''}"
    if owner == FILE and state.file.hash != preview.owners[FILE].hash:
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
    draft.history = tuple(history)
    draft.put_reference(Reference(preview.shared, state.enforced))


def undo(state: ClusterState, number: int = 0) -> Change:
    """The change that takes a revision back; 0: the last one. Raises ValueError."""
    number = number or state.revision
    if number <= 1:
        raise ValueError("the first configuration cannot be taken back: there was none before it")
    revision = next((each for each in state.history if each.number == number), None)
    if revision is None:
        raise ValueError(f"the history has no revision {number}: gale-ctl config history lists those that it has")
    if not revision.undo.owner:
        raise ValueError(
            f"revision {number} is a restore: to take it back, restore the file that gale-ctl restore named"
        )
    touched = _touched(revision.undo)
    for later in state.history:
        if later.number > number and (both := touched & _touched(later.undo)):
            # It does not count if the entries are as that revision found them.
            now = state.owners.get(later.owner, SharedConfig())
            found = {**later.undo.shared.entries, HEALTH: later.undo.health}
            for name in sorted(both):
                if found.get(name) != (now.health if name == HEALTH else now.entries.get(name)):
                    raise ValueError(f"revision {later.number} has changed {name} since: take that back first")
            touched -= both
    return replace(revision.undo, base=state.revision)


def _touched(change: Change) -> set[str]:
    return {*change.shared.entries, *change.remove, *([HEALTH] if change.health else [])}
