"""Gives each listener its number in the directory, and keeps open flows working when a listener changes.

Flow entries refer to a listener by its number (directory.py). `assign_numbers` keeps these numbers stable across
restarts and changes of the configuration, so that an open flow is never taken for a flow of another listener.

When a listener changes in a way that its open connections cannot follow (`ListenerEntry.is_compatible_with`), it gets a
new number. Its old entry stays as its previous listener for as long as those connections need it.
"""

import itertools
from collections.abc import Collection, Container, Iterable, Mapping, Sequence, Set
from dataclasses import replace
from types import MappingProxyType

from gale.core.config.endpoints import LISTENERS_MAX
from gale.dataplane.encoding.address import canonical
from gale.dataplane.encoding.jiffies import JIFFIES_MODULUS, age
from gale.dataplane.listening.directory import (
    NO_LISTENER,
    NO_SERVICE,
    Directory,
    Key,
    ListenerEntry,
    service_tag,
)
from gale.dataplane.settings import DataplaneSettings, Listener, ListenerOption, Splicing
from gale.errors import DataplaneError

_EMPTY = Directory({})
_NOT_A_FLOATING_ADDRESS = (0, "")
_NOT_FLOATING: Mapping[str, tuple[int, str]] = MappingProxyType({})


class NoNumbersError(DataplaneError):
    """Too few numbers are left for the new listeners."""


def number_services(services: Mapping[str, Sequence[Listener]], old: Directory) -> tuple[str, ...]:
    """Return the services' names by number. A service that keeps its number keeps its counters and its moved slots.

    After a restart, a service is recognised by its tag. Under a new name, or in the map of an older release, it is
    recognised by a listener that it had before, unless that has server names.
    """
    numbers = old.numbers or {name: old.tags[tag] for name in services if (tag := service_tag(name)) in old.tags}
    names = {numbers[name]: name for name in services if name in numbers}
    unclaimed = [entry for entry in old.entries.values() if entry.served and entry.service not in names]
    by_key = {entry.key: entry.service for entry in unclaimed if entry.chained and not entry.is_placeholder}
    taken = {*names, *(entry.service for entry in unclaimed)}
    free = (number for number in itertools.count() if number not in taken)
    for name, listeners in services.items():
        if name not in numbers:
            keys = (listener.key for listener in listeners if not listener.server_names)
            available = (by_key[key] for key in keys if key in by_key and by_key[key] not in names)
            names[next(itertools.chain(available, free))] = name
    return tuple(names.get(number, "") for number in range(max(names, default=-1) + 1))


def with_changed_services(
    old: Directory,
    settings: DataplaneSettings,
    changed: Collection[str],
    now: int,
    learning: int,
    only: Container[Key] | None = None,
) -> Directory:
    """Return the directory after the services in `changed` were added, removed or changed.

    The entries of all other services stay the same objects, which tells directory_map.py that it need not write them.
    If the changes are known to concern `only` some destinations, the same holds for the entries of all others.
    """
    changed, keys = _with_shared_ports(old, settings, changed)
    numbers = {old.numbers.get(name) for name in changed}
    affected = {
        number: entry
        for number, entry in old.entries.items()
        if entry.service in numbers or (keys and entry.service == NO_SERVICE and not entry.named and entry.key in keys)
        if only is None or entry.key in only
    }
    listeners = [listener for name in changed for listener in settings.by_service.get(name, ())]
    if only is not None:
        listeners = [listener for listener in listeners if listener.key in only]
        keys = {key for key in keys if key in only}
    services = number_services(settings.by_service, old)
    wanted = _wanted(listeners, keys & settings.shared_keys, services, settings.floating_numbers)
    floating, last = settings.floating_numbers, settings.last_l4
    new = _numbered(wanted, services, Directory(affected), old.entries, now, learning, floating, last)
    others = {number: entry for number, entry in old.entries.items() if number not in affected}
    return replace(new, entries={**others, **new.entries}).with_dispatchers()


def with_room_for_l4(old: Directory, settings: DataplaneSettings) -> Directory:
    """Return the directory in which the served listeners of l2 and l3 have left the numbers that l4 can use.

    Their connections do not depend on the number. They move only if the settings need high numbers anyway, because
    releases before 0.9.0 cannot take over programs that have any.
    """
    low = [n for n, entry in old.entries.items() if n <= settings.last_l4 and entry.served and entry.mode != "l4"]
    if not low or not settings.needs_high_numbers:
        return old
    entries = dict(old.entries)
    free = (number for number in range(settings.last_l4 + 1, LISTENERS_MAX + 1) if number not in old.entries)
    for number, high in zip(low, free, strict=False):
        entries[high], entries[number] = entries[number], replace(entries[number], served=False, previous=NO_LISTENER)
    return replace(old, entries=entries)


def numbers_to_free(old: Directory, settings: DataplaneSettings, used: Container[int]) -> set[int]:
    """Return the retired listeners that have to go, so that there are enough numbers for these settings.

    `used` has the numbers that flows refer to, which go last. Raises DataplaneError if there cannot be enough.
    """
    services, floating = number_services(settings.by_service, old), settings.floating_numbers
    new = assign_numbers(settings.listeners, services, old, used, floating=floating, last=settings.last_l4)
    kept = {
        number
        for number, entry in new.entries.items()
        if (before := old.entries.get(number)) and before.key == entry.key and before.is_compatible_with(entry)
        if before.service != NO_SERVICE or before.served or not entry.served
    }
    return {number for number, entry in old.entries.items() if not entry.served and number not in kept} | new.reclaimed


def _with_shared_ports(
    old: Directory, settings: DataplaneSettings, changed: Collection[str]
) -> tuple[Collection[str], set[Key]]:
    """Return the changed services with those that have the dispatchers of their shared ports, and those destinations.

    A dispatcher depends on the other services of its port, and its previous listener may belong to one of them.
    """
    shared = old.dispatchers.keys() | settings.shared_keys
    if not shared:
        return changed, set()
    former_keys: dict[str, list[Key]] = {}
    dispatcher_services: dict[Key, list[str]] = {}
    for entry in old.entries.values():
        if entry.key in shared and (service := old.service_of(entry)):
            former_keys.setdefault(service, []).append(entry.key)
            if not entry.named:
                dispatcher_services.setdefault(entry.key, []).append(service)
    names, keys = dict.fromkeys(changed), set[Key]()
    pending = list(names)
    while pending:
        name = pending.pop()
        own = {*former_keys.get(name, ()), *(listener.key for listener in settings.by_service.get(name, ()))}
        for key in sorted((own & shared) - keys):
            keys.add(key)
            pending += (service for service in dispatcher_services.get(key, ()) if service not in names)
            names.update(dict.fromkeys(pending))
    return names, keys


def assign_numbers(
    listeners: Iterable[Listener],
    services: tuple[str, ...],
    old: Directory = _EMPTY,
    used: Container[int] = (),
    now: int = 0,
    learning: int = 0,
    floating: Mapping[str, tuple[int, str]] = _NOT_FLOATING,
    last: int = LISTENERS_MAX,
) -> Directory:
    """Return the directory for these listeners that follows `old`, so that no flow is taken for one of another
    listener.

    `used` has the numbers that flow entries refer to. `now` is the time, and `learning` is how long a changed service
    watches for connections from before the change, both in jiffies. `floating` is `DataplaneSettings.floating_numbers`,
    and `last` is the highest number that a listener of mode l4 may get.
    """
    listeners = tuple(listeners)
    shared = {listener.key for listener in listeners if listener.server_names}
    wanted = _wanted(listeners, shared, services, floating)
    return _numbered(wanted, services, old, used, now, learning, floating, last).with_dispatchers()


def _wanted(
    listeners: Iterable[Listener], shared: Set[Key], services: tuple[str, ...], floating: Mapping[str, tuple[int, str]]
) -> list[ListenerEntry]:
    """Return the entries of these listeners, and a placeholder for each `shared` destination that has no dispatcher."""
    numbered = Directory({}, services=services).numbers
    entries = [_entry(listener, numbered, floating) for listener in listeners]
    for key in sorted(shared - {entry.key for entry in entries if not entry.named}) if shared else ():
        entries.append(_entry(Listener("", *key, target_port=0), {"": NO_SERVICE}, floating))
    return entries


def _numbered(
    entries: Sequence[ListenerEntry],
    services: tuple[str, ...],
    old: Directory,
    used: Container[int],
    now: int,
    learning: int,
    floating: Mapping[str, tuple[int, str]],
    last: int,
) -> Directory:
    """Do the work of `assign_numbers` for these entries, except that the dispatchers are not marked yet."""
    wanted = {entry.key: entry for entry in entries if not entry.named}
    named = {(entry.key, entry.service): entry for entry in entries if entry.named}
    numbers_before = {entry.key: number for number, entry in old.entries.items() if entry.chained}
    matched = match_unchanged(wanted, numbers_before, old, now, learning, named)
    matched_keys = {entry.key for entry in matched.values()}
    # These listeners need a number. Each comes with the number of the listener that it replaces, if there is one.
    new = [(entry, numbers_before.get(key, NO_LISTENER)) for key, entry in wanted.items() if key not in matched_keys]
    unmatched = dict(named)
    for number in sorted(old.named, key=lambda number: not old.entries[number].served):
        before = old.entries[number]
        if (entry := unmatched.get((before.key, before.service))) and before.is_compatible_with(entry):
            matched[number] = unmatched.pop((before.key, before.service))
    new += ((entry, NO_LISTENER) for entry in unmatched.values())

    predecessors = {entry.previous for entry in matched.values()} | {previous for _, previous in new}
    retained = retain_in_use(old, matched, predecessors, used)
    for number, entry in matched.items():
        if entry.previous and entry.previous not in retained:
            matched[number] = replace(entry, previous=NO_LISTENER)

    low = 0
    if last < LISTENERS_MAX:  # Listeners of l4 choose first, because they cannot have every number.
        new.sort(key=lambda item: item[0].mode != "l4")
        low = sum(entry.mode == "l4" for entry, _ in new)
    numbers, reclaimed = allocate(low, matched, retained, used, old, range(1, last + 1))
    others = range(max(numbers, default=0) + 1, LISTENERS_MAX + 1)
    more_numbers, more_reclaimed = allocate(len(new) - low, matched, retained, used, old, others)
    numbers, reclaimed = numbers + more_numbers, reclaimed | more_reclaimed
    added = {
        number: replace(entry, previous=previous, changed=now) if previous else entry
        for number, (entry, previous) in zip(numbers, new, strict=True)
    }

    served = matched | added
    successors = {entry.previous: entry for entry in served.values()}
    unserved = {}
    for number, entry in retained.items():
        successor = successors.get(number)
        if entry.named:  # Its flows continue for as long as its service stays at this destination.
            successor = named.get((entry.key, entry.service), wanted.get(entry.key))
            successor = (
                successor if successor and (successor.service, successor.mode) == (entry.service, "l4") else None
            )
        elif successor:  # A service that has got names keeps the flows that it had before.
            successor = named.get((entry.key, entry.service), successor)
        if number not in reclaimed:
            unserved[number] = _retired(entry, successor, floating.get(entry.address, _NOT_A_FLOATING_ADDRESS)[0])
    return Directory(served | unserved, reclaimed, services)


def _retired(entry: ListenerEntry, successor: ListenerEntry | None, floating: int) -> ListenerEntry:
    """Return a listener that is no longer served. Its flows belong to the service of `successor`, or else to none."""
    if successor is None or successor.is_placeholder:
        return replace(entry, service=NO_SERVICE, floating=floating)
    idle_timeout_s = (successor if successor.mode == "l4" else entry).idle_timeout_s if entry.mode == "l4" else 0
    return replace(
        entry, service=successor.service, access=successor.access, idle_timeout_s=idle_timeout_s, floating=floating
    )


def match_unchanged(
    wanted: Mapping[Key, ListenerEntry],
    numbers_before: Mapping[Key, int],
    old: Directory,
    now: int,
    learning: int,
    named: Container[tuple[Key, int]] = (),
) -> dict[int, ListenerEntry]:
    """Return the wanted listeners that keep a number, by that number.

    A listener keeps its number as long as its open flows can continue (`ListenerEntry.is_compatible_with`). If an
    incompatible change is reverted, the listener gets its previous number back, and the two entries swap roles.
    `named` has the destination and the service of each named listener. Such a service keeps its older flows.
    """

    def can_continue(before: ListenerEntry, entry: ListenerEntry) -> bool:
        return before.is_compatible_with(entry) and (before.key, before.service) not in named

    matched = {}
    for key, entry in wanted.items():
        if key not in numbers_before:
            continue
        number = numbers_before[key]
        before = old.entries[number]
        if can_continue(before, entry):
            has_history = before.previous or before.changed
            matched[number] = replace(entry, previous=before.previous, changed=before.changed) if has_history else entry
        elif before.previous in old.entries and can_continue(old.entries[before.previous], entry):
            changed = now if entry.mode == "l4" else _reverted_at(before, now, learning)
            matched[before.previous] = replace(entry, previous=number, changed=changed)
    return matched


def _reverted_at(outgoing: ListenerEntry, now: int, learning: int) -> int:
    """Return the value of `changed` for an l2 or l3 listener that went from A to B, and now goes back to A.

    `outgoing` is B. Normally a new learning time starts now, in which unknown connections are pinned to B. But if B's
    own learning time is not over, unknown connections are older than B and belong to A. The time is then backdated, so
    that the new learning time is over at once.
    """
    was_learning = age(outgoing.changed, now) < learning
    return (now - learning if was_learning else now) % JIFFIES_MODULUS


def retain_in_use(
    old: Directory, matched: Container[int], predecessors: Container[int], used: Container[int]
) -> dict[int, ListenerEntry]:
    """Return the entries that are no longer served, but that flows may still need. They stay outside of any chain.

    Flows of l4 refer to their listener. Modes l2 and l3 have no flow entries, so their listeners stay as long as a
    successor refers to them. A listener that was served until now always stays, because it may have opened flows a
    moment ago.
    """
    return {
        number: replace(entry, served=False, previous=NO_LISTENER)
        for number, entry in old.entries.items()
        if number not in matched and (entry.served or number in (used if entry.mode == "l4" else predecessors))
    }


def allocate(
    count: int,
    matched: Mapping[int, ListenerEntry],
    retained: Container[int],
    used: Container[int],
    old: Directory,
    numbers: range,
) -> tuple[list[int], frozenset[int]]:
    """Return `count` numbers for new listeners, and those among them whose old flows must be removed first.

    A number is normally reused only once no flow refers to it. If too few are free, the numbers of removed listeners
    are taken, and their flows are dropped. Raises DataplaneError if there are still not enough.
    """
    candidates = (
        number for number in numbers if number not in used and number not in matched and number not in retained
    )
    unused = list(itertools.islice(candidates, count))
    if len(unused) >= count:
        return unused, frozenset()
    predecessors = {entry.previous for entry in matched.values()}
    served_before = {number for number, entry in old.entries.items() if entry.served}
    unavailable = {*matched, *unused, *predecessors, *served_before}
    removed = [number for number in numbers if number not in unavailable]
    if len(unused) + len(removed) < count:
        raise NoNumbersError(
            f"{count} listeners are new or changed at once, and {len(unused) + len(removed)} numbers are left:"
            " make fewer changes at once"
        )
    reclaimed = removed[: count - len(unused)]
    return [*unused, *reclaimed], frozenset(reclaimed)


def _entry(listener: Listener, services: Mapping[str, int], floating: Mapping[str, tuple[int, str]]) -> ListenerEntry:
    """Return the directory's entry for a listener of the settings."""
    address = canonical(listener.address)
    number, source = floating.get(address, _NOT_A_FLOATING_ADDRESS)
    features = listener.features()
    if listener.limits:
        features["options"] |= ListenerOption.LIMITED
    return ListenerEntry(
        address=address,
        port=listener.port,
        protocol=listener.protocol,
        mode=listener.mode,
        target_port=listener.target_port,
        tunnel=listener.tunnel,
        service=services[listener.service],
        source=source if listener.mode == "l4" else "",
        floating=number,
        access=listener.access.digest if listener.access else 0,
        splicing=Splicing.NAMED if listener.server_names else listener.cookies,
        **features,
    )
