"""Divides the change from the running settings to the wanted ones into stages.

A stage either swaps the programs or writes listeners, and never both. New programs therefore cannot be outdated by
what is committed while they load. These functions are pure, and the manager asks them again after each commit.
"""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field, replace

from gale.core.config.endpoints import LISTENERS_MAX
from gale.core.config.server_names import NAME_ENTRIES_MAX
from gale.core.config.service import in_ranges
from gale.dataplane.listening.directory import Key
from gale.dataplane.settings import PROXY, DataplaneSettings, Listener, count_l4, required_features

AT_ONCE_MAX = 4_096
"""A change of more listeners and server names than this is written in portions, or it would block the event loop."""
PORTION_MAX = 1_024
"""A portion ends when it has reached this size."""


def for_swap(running: DataplaneSettings, goal: DataplaneSettings) -> DataplaneSettings:
    """Return the settings of programs that take over the running listeners, and have room for those of the goal."""
    proxy = replace(goal, spare_features=frozenset()).features & {PROXY}  # Only the goal's own listeners count.
    return replace(goal, listeners=running.listeners, spare_features=proxy | required_features(goal.listeners))


def next_goal(running: DataplaneSettings, wanted: DataplaneSettings) -> DataplaneSettings:
    """Return the wanted settings, unless some listeners have to change before the floating addresses can.

    A service that goes together with its floating address goes first, or every load balancer would serve it for a
    moment. A service also has to leave mode l4 before its address floats without a source.
    """
    if running.floating == wanted.floating:
        return wanted
    addresses = {listener.key[0] for listener in running.listeners}
    sources = {
        address: wanted.number_and_source(address, index)[1]
        for address, index in in_ranges(wanted.floating, addresses).items()
    }
    sources |= wanted.sources
    first = running.floating_numbers.keys() - sources.keys() - {listener.key[0] for listener in wanted.listeners}
    translated = {listener.key[0] for listener in running.listeners if listener.mode == "l4"}
    first |= {address for address in translated if sources.get(address) == ""}
    if first.isdisjoint(addresses):
        return wanted
    kept = (listener for listener in running.listeners if listener.key[0] not in first)
    changed = (listener for listener in wanted.listeners if listener.key[0] in first)
    return replace(wanted, floating=running.floating, listeners=(*kept, *changed))


@dataclass(slots=True)
class _Edit:
    """An _Edit replaces listeners of one destination that have to change at the same moment."""

    key: Key
    old: list[Listener] = field(default_factory=list)
    new: list[Listener] = field(default_factory=list)

    @property
    def growth(self) -> int:
        return size_of(self.new) - size_of(self.old)


def size_of(listeners: list[Listener]) -> int:
    """Return the number of entries that these listeners and their server names have in the maps."""
    return sum(1 + len(listener.server_names) for listener in listeners)


def portions(running: DataplaneSettings, goal: DataplaneSettings) -> Iterator[tuple[DataplaneSettings, set[Key]]]:
    """Yield settings that lead to the goal, each with the destinations at which it differs from the one before.

    Additions come first and removals last, unless the maps lack the room for that. The last settings are the goal.
    """
    edits = _edits(running, goal)
    most = [*running.listeners, *(listener for edit in edits if edit.growth > 0 for listener in edit.new)]
    dispatchers = len(running.shared_keys | goal.shared_keys)
    has_numbers = len(most) + dispatchers <= LISTENERS_MAX and count_l4(most) + dispatchers <= goal.last_l4
    has_room = has_numbers and size_of(most) <= NAME_ENTRIES_MAX
    edits.sort(key=lambda edit: bool(edit.old) - bool(edit.new) if has_room else edit.growth)
    listeners = {id(listener): listener for listener in running.listeners}
    keys, size = set[Key](), 0
    for edit in edits:
        if size >= PORTION_MAX:
            yield replace(goal, listeners=tuple(listeners.values())), keys
            keys, size = set(), 0
        for listener in edit.old:
            del listeners[id(listener)]
        listeners.update((id(listener), listener) for listener in edit.new)
        keys.add(edit.key)
        size += max(size_of(edit.old), size_of(edit.new))
    yield goal, keys


def _edits(running: DataplaneSettings, goal: DataplaneSettings) -> list[_Edit]:
    """Return the differences. A destination or a name that passes to another service does so within one edit."""
    edits: dict[Key, _Edit] = {}
    for name in goal.changed_services(running):
        before = {listener.key: listener for listener in running.by_service.get(name, ())}
        after = {listener.key: listener for listener in goal.by_service.get(name, ())}
        for key in before | after:
            if (old := before.get(key)) != (new := after.get(key)):
                edit = edits.setdefault(key, _Edit(key))
                edit.old += [old] if old else []
                edit.new += [new] if new else []
    shared = running.shared_keys | goal.shared_keys
    return [part for key, edit in edits.items() for part in (_by_service(edit) if key in shared else (edit,))]


def _by_service(edit: _Edit) -> list[_Edit]:
    """Split off the services whose server names concern no other service. Thousands may share one destination."""
    listeners = edit.old + edit.new
    if any(listener.mode != "l4" for listener in listeners):
        return [edit]
    claims = {(name, listener.service) for listener in listeners for name in listener.server_names or ("",)}
    claimants = Counter(name for name, _ in claims)
    together = {service for name, service in claims if claimants[name] > 1}
    parts: dict[str, _Edit] = {}
    for index, listener in enumerate(listeners):
        part = parts.setdefault("" if listener.service in together else listener.service, _Edit(edit.key))
        (part.old if index < len(edit.old) else part.new).append(listener)
    return list(parts.values())
