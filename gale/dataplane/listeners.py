"""The directory of listeners, and their numbers.

A listener is an address, a port and a protocol that clients connect to. The packet path finds it in the directory, and
flow entries name it by its number. `assign_numbers` keeps the numbers stable over restarts and configuration changes.
"""

import itertools
from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from types import MappingProxyType

from gale.core.services.validation import LISTENERS_MAX
from gale.dataplane.address import canonical, packed
from gale.dataplane.settings import DataplaneSettings, Listener, ListenerOption
from gale.dataplane.slot_moves import JIFFIES, age
from gale.errors import DataplaneError

NO_LISTENER = 0
NO_SERVICE = 0xFFFF
"""The service index of a listener that no service has any more."""


Key = tuple[str, int, str]
"""Address, port, protocol."""


@dataclass(frozen=True, slots=True)
class ListenerEntry:
    """An entry of the directory."""

    address: str
    port: int
    protocol: str
    mode: str
    target_port: int
    tunnel: int
    """IP version of the outer header: l3."""
    previous: int = NO_LISTENER
    """Number of the entry that it had before its mode or target port changed. Older connections go on by that one."""
    served: bool = True
    """It is in the chain of its port, where the packet path looks for listeners of new flows."""
    service: int = NO_SERVICE
    """Index of its service."""
    changed: int = 0
    """When it replaced the earlier entry, in jiffies. bpf/previous_listener.c tells old connections from new ones by
    that."""
    source: str = ""
    """What nodes of l4 see as the client; empty: the load balancer's own address."""
    floating: int = 0
    """Number of its floating address; 0: the address does not float."""
    affinity: bool = False
    """The client's address alone picks the slot."""
    options: ListenerOption = ListenerOption.NONE
    access: int = 0
    """The digest of its access list; 0: it has none."""

    @property
    def key(self) -> Key:
        return (self.address, self.port, self.protocol)

    def is_compatible_with(self, other: "ListenerEntry") -> bool:
        """Flows of this entry can go on with the other one. Target port and source only matter in l4, and the choice of
        the slot only in l2 and l3, where each packet makes it anew."""
        if self.mode == "l4":
            switched = (self.options ^ other.options) & ListenerOption.PROXY_PROTOCOL
            return not switched and (other.mode, other.target_port, other.source) == (
                "l4",
                self.target_port,
                self.source,
            )
        return (other.mode, other.affinity) == (self.mode, self.affinity)


@dataclass(frozen=True)
class Directory:
    """All entries, by number."""

    entries: Mapping[int, ListenerEntry]
    reclaimed: frozenset[int] = field(default_factory=frozenset)
    """Numbers that are reused although flows name them. These flows must be removed before the directory is used."""
    services: tuple[str, ...] = field(default=(), compare=False)
    """Their names by number; empty where a number is free. The map has no names."""

    def service_of(self, entry: ListenerEntry) -> str:
        """Empty if no service has the listener any more."""
        return self.services[entry.service] if entry.service < len(self.services) else ""

    def previous_dsr_listeners(self) -> tuple[Listener, ...]:
        """Earlier listeners of l2 and l3 whose connections go on. Nodes must keep their addresses."""
        return tuple(
            Listener(service, *each.key, each.target_port, each.mode, each.tunnel)
            for each in self.entries.values()
            if not each.served and each.mode != "l4" and (service := self.service_of(each))
        )

    def node_requirements(self) -> frozenset[tuple[str, str]]:
        """What nodes must prepare for l2 and l3: (address, "address"), and (address, "l3") for tunnels to it."""
        offered = (each for each in self.entries.values() if each.service != NO_SERVICE)
        direct = {(each.address, each.mode) for each in offered if each.mode != "l4"}
        return frozenset({(address, "address") for address, _ in direct} | {each for each in direct if each[1] == "l3"})

    def awaits_nodes(self, old: "Directory") -> bool:
        """Whether a listener that has clients changes to a mode for which nodes must prepare first."""
        changed = Directory(
            {number: each for number, each in self.entries.items() if each.previous}
        ).node_requirements()
        return bool(changed) and not changed <= old.node_requirements()

    @cached_property
    def dsr_services(self) -> frozenset[str]:
        """Services that are in mode l2 or l3, or were when some of their present connections began."""
        return frozenset(self.service_of(each) for each in self.entries.values() if each.mode != "l4")

    @cached_property
    def least_connections_services(self) -> Mapping[str, int]:
        """Services with least_connections, and their numbers."""
        served = (each for each in self.entries.values() if each.served and each.options)
        return {self.service_of(e): e.service for e in served if ListenerOption.LEAST_CONNECTIONS in e.options}

    @cached_property
    def retry_listeners(self) -> Mapping[tuple[str, int, int], int]:
        """Service, target port and IP version at which members can be marked -> the number of a listener."""
        return {
            (self.service_of(each), each.target_port, 6 if ":" in each.address else 4): number
            for number, each in self.entries.items()
            if each.served and (each.mode, each.protocol) == ("l4", "tcp")
            if ListenerOption.IN_RANGE not in each.options
        }

    @cached_property
    def dsr_tcp_listeners(self) -> Mapping[bytes, tuple[str, int]]:
        """Address and port of TCP listeners of l2 and l3, as in a packet -> service, number of the floating address."""
        return {
            packed(each.address) + each.port.to_bytes(2): (service, each.floating)
            for each in self.entries.values()
            if each.mode != "l4" and each.protocol == "tcp" and (service := self.service_of(each))
        }

    @cached_property
    def numbers(self) -> Mapping[str, int]:
        """Of the services, by name."""
        return {name: number for number, name in enumerate(self.services) if name}

    @cached_property
    def lists(self) -> Mapping[int, int]:
        """Number of a listener -> digest of its access list. An earlier listener has that of its successor."""
        listed = ((number, each) for number, each in self.entries.items() if each.access and each.served)
        return {place: each.access for number, each in listed for place in (number, each.previous) if place}

    def changing(self) -> dict[int, int]:
        """Listeners that were in mode l2 or l3 before they changed -> the number that they had then."""
        return {
            place: each.previous
            for place, each in self.entries.items()
            if each.previous and self.entries[each.previous].mode != "l4"
        }

    def settled(self, needed: Collection[int], now: int, learning: int) -> "Directory | None":
        """The directory without earlier listeners of l2 and l3 that no connection needs; None if there are none."""
        done = {
            place: previous
            for place, previous in self.changing().items()
            if previous not in needed and age(self.entries[place].changed, now) >= learning
        }
        return self.without(set(done.values())) if done else None

    def without(self, unserved: Container[int]) -> "Directory":
        entries = {
            place: replace(each, previous=NO_LISTENER, changed=0) if each.previous in unserved else each
            for place, each in self.entries.items()
            if place not in unserved
        }
        return replace(self, entries=entries)

    @cached_property
    def modes(self) -> frozenset[str]:
        """Also of entries that are not served: their flows go on."""
        return frozenset(entry.mode for entry in self.entries.values())


_EMPTY = Directory({})
_NOT_A_FLOATING_ADDRESS = (0, "")
_NOT_FLOATING: Mapping[str, tuple[int, str]] = MappingProxyType({})


def number_services(services: Mapping[str, Sequence[Listener]], old: Directory) -> tuple[str, ...]:
    """The names by number. With its number a service keeps its counters and its moved slots.

    After a restart, and under a new name, it is known by a listener that it had before.
    """
    names = {old.numbers[name]: name for name in services if name in old.numbers}
    left = {each.key: each.service for each in old.entries.values() if each.served and each.service not in names}
    taken = {*names, *left.values()}
    free = (number for number in itertools.count() if number not in taken)
    for name, listeners in services.items():
        if name not in old.numbers:
            known = (left[each.key] for each in listeners if each.key in left and left[each.key] not in names)
            names[next(itertools.chain(known, free))] = name
    return tuple(names.get(number, "") for number in range(max(names, default=-1) + 1))


def changed_services(
    old: Directory, settings: DataplaneSettings, changed: Collection[str], now: int, learning: int
) -> Directory:
    """The directory after some services have come, gone or changed. Entries of the others stay the same objects."""
    numbers = {old.numbers.get(name) for name in changed}
    theirs = Directory({place: each for place, each in old.entries.items() if each.service in numbers})
    listeners = [each for name in changed for each in settings.by_service.get(name, ())]
    services = number_services(settings.by_service, old)
    new = assign_numbers(
        listeners, services, theirs, old.entries, now, learning, settings.floating_numbers, settings.last_listener
    )
    others = {place: each for place, each in old.entries.items() if each.service not in numbers}
    return replace(new, entries={**others, **new.entries})


def assign_numbers(
    listeners: Iterable[Listener],
    services: tuple[str, ...],
    old: Directory = _EMPTY,
    used: Collection[int] = (),
    now: int = 0,
    learning: int = 0,
    floating: Mapping[str, tuple[int, str]] = _NOT_FLOATING,
    last: int = LISTENERS_MAX,
) -> Directory:
    """The directory that follows an old one, so that no flow is taken for one of another listener.

    `used`: numbers in flow entries. `now`, and `learning`, the time for which a changed service looks for connections
    from before: in jiffies. `floating`: as DataplaneSettings.floating_numbers. `last`: the greatest number.
    """
    numbered = Directory({}, services=services).numbers
    wanted = {entry.key: entry for entry in (_entry(listener, numbered, floating) for listener in listeners)}
    numbers_before = {entry.key: number for number, entry in old.entries.items() if entry.served}
    matched = match_unchanged(wanted, numbers_before, old, now, learning)
    matched_keys = {entry.key for entry in matched.values()}
    new = {key: numbers_before.get(key, NO_LISTENER) for key in wanted if key not in matched_keys}
    """Listeners that need a number, each with the number of the one that it replaces."""

    predecessors = {entry.previous for entry in matched.values()} | set(new.values())
    retained = retain_in_use(old, matched, predecessors, used)
    for number, entry in matched.items():
        if entry.previous not in retained:
            matched[number] = replace(entry, previous=NO_LISTENER)

    numbers, reclaimed = allocate(len(new), matched, retained, used, old, range(1, last + 1))
    added = {
        number: replace(wanted[key], previous=previous, changed=now if previous else 0)
        for number, (key, previous) in zip(numbers, new.items(), strict=True)
    }

    served = matched | added
    successors = {entry.previous: entry.service for entry in served.values()}
    unserved = {
        number: replace(
            entry,
            service=successors.get(number, NO_SERVICE),
            floating=floating.get(entry.address, _NOT_A_FLOATING_ADDRESS)[0],
        )
        for number, entry in retained.items()
        if number not in reclaimed
    }
    return Directory(served | unserved, reclaimed, services)


def match_unchanged(
    wanted: Mapping[Key, ListenerEntry], numbers_before: Mapping[Key, int], old: Directory, now: int, learning: int
) -> dict[int, ListenerEntry]:
    """Rule 1: a listener keeps its number until its mode, target port or affinity changes. Then it gets a new one.

    If that change is taken back, it gets its earlier number again, and the two entries swap roles.
    """
    matched = {}
    for key, entry in wanted.items():
        if key not in numbers_before:
            continue
        number = numbers_before[key]
        before = old.entries[number]
        if before.is_compatible_with(entry):
            as_before = before.previous or before.changed
            matched[number] = replace(entry, previous=before.previous, changed=before.changed) if as_before else entry
        elif before.previous in old.entries and old.entries[before.previous].is_compatible_with(entry):
            changed = now if entry.mode == "l4" else _reverted_at(before, now, learning)
            matched[before.previous] = replace(entry, previous=number, changed=changed)
    return matched


def _reverted_at(before: ListenerEntry, now: int, learning: int) -> int:
    """When the change to `before` counts as taken back. Connections that no entry names are its own since then.

    While that change was still being learnt they were older. So the learning time counts as over.
    """
    was_learning = age(before.changed, now) < learning
    return (now - learning if was_learning else now) % JIFFIES


def retain_in_use(
    old: Directory, matched: Container[int], predecessors: Container[int], used: Container[int]
) -> dict[int, ListenerEntry]:
    """Rule 2: the entry of a listener that is no longer served stays, outside of any chain, while flows may need it.

    Flows of l4 name their listener. l2 and l3 have no flow entries: their listeners stay for their successors. One that
    was served until now may have opened flows until now.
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
    """Rule 3: a number is reused once no flow names it. If too few are left, flows of removed listeners are given up.

    Returns `count` numbers, and those among them whose flows must be removed. Raises DataplaneError.
    """
    candidates = (
        number for number in numbers if number not in used and number not in matched and number not in retained
    )
    unused = list(itertools.islice(candidates, count))
    if len(unused) >= count:
        return unused, frozenset()
    free, predecessors = set(unused), {entry.previous for entry in matched.values()}
    served_before = {number for number, entry in old.entries.items() if entry.served}
    removed = [
        number for number in numbers if not any(number in each for each in (matched, free, predecessors, served_before))
    ]
    if len(unused) + len(removed) < count:
        raise DataplaneError(
            f"{count} listeners are new or changed at once, and {len(unused) + len(removed)} numbers are left:"
            " make fewer changes at once"
        )
    reclaimed = removed[: count - len(unused)]
    return [*unused, *reclaimed], frozenset(reclaimed)


def _entry(listener: Listener, services: Mapping[str, int], floating: Mapping[str, tuple[int, str]]) -> ListenerEntry:
    address = canonical(listener.address)
    number, source = floating.get(address, _NOT_A_FLOATING_ADDRESS)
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
        affinity=listener.affinity,
        options=listener.options,
        access=listener.access.digest if listener.access else 0,
    )
