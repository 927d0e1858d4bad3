"""Merges an edit of lb.toml into the cluster's configuration, key by key.

The merge has three inputs: the file before the edit, the file after it, and what the cluster has now. A key that the
edit leaves alone keeps the cluster's value. An edited key gets the file's value, unless somebody has meanwhile given it
a third value, which is a conflict. A list or an inline table, such as `nodes` or `check`, counts as one value.
"""

from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, fields, replace
from operator import attrgetter
from typing import Any

from gale.core.changes.owners import HEALTH
from gale.core.config.keys import SHOWN_MAX, keys_of
from gale.core.config.service import OWN, Service
from gale.core.config.shared_config import SharedConfig, pairs_of
from gale.core.steps import Steps

ABSENT = "absent"


@dataclass(frozen=True, slots=True)
class Conflict:
    """A Conflict is a key, or a whole entry, that the file and the cluster have changed in different ways."""

    name: str  # such as "service web: port"
    in_file: str
    in_cluster: str

    def __str__(self) -> str:
        return f"{self.name} is {self.in_file[:SHOWN_MAX]} in the file and {self.in_cluster[:SHOWN_MAX]} in the cluster"


@dataclass(frozen=True, slots=True)
class Merge:
    """A Merge is the result of merging. `shared` must not be used if there are conflicts."""

    shared: SharedConfig
    conflicts: tuple[Conflict, ...]
    lagging: tuple[str, ...]  # the labels of the entries in which the result differs from the file


def merge_in_steps(
    bases: Sequence[SharedConfig],
    file: SharedConfig,
    cluster: SharedConfig,
    pinned: Set[str] = frozenset(),
    foreign: Mapping[str, Any] | None = None,
    adoptable: Set[str] = frozenset(),
) -> Steps[Merge]:
    """Merge the difference between `bases` and `file` into `cluster`, the entries that lb.toml owns.

    bases      the versions that the operator started from. A value is edited if it differs from one of them, and the
               operator knows the cluster's value if one of them has it
    pinned     the names of the services whose addresses the file states explicitly
    foreign    the entries of other owners, by label. An exported file repeats them. They appear in the result only if
               the file edits them
    adoptable  the labels of the foreign entries that the file may take. An edit of one is merged like any other,
               whereas the rules of ownership refuse an edit of the rest
    """
    stated = {name: file.by_name[name].addresses for name in pinned if name in file.by_name}
    previous_values = [_as_written(base, stated) for base in bases]
    new, now = _as_written(file, stated), _as_written(cluster, stated)
    result: dict[str, Any] = {}
    conflicts: list[Conflict] = []
    lagging: list[str] = []
    for name in {**now, **new}:
        before = [old.get(name) for old in previous_values]
        edited = new.get(name)
        if foreign and name in foreign:
            current = _without_inherited_addresses(foreign[name], cluster.default_addresses, stated)
            if not any(_same(edited, version) for version in (foreign[name], current, *before)):
                result[name] = _merged_entry(name, before, edited, current, conflicts) if name in adoptable else edited
        else:
            entry = _merged_entry(name, before, edited, now.get(name), conflicts)
            if entry:
                result[name] = entry
            if not _same(entry, edited):
                lagging.append(name)
        yield
    health = result.pop(HEALTH)
    merged = SharedConfig.of(health, result.values())
    services = tuple(service.with_default_addresses(merged.default_addresses) for service in merged.services)
    return Merge(replace(merged, services=services), tuple(conflicts), tuple(lagging))


def _as_written(shared: SharedConfig, stated: Mapping[str, tuple[str, ...]]) -> dict[str, Any]:
    """Return [node_health] and the entries by label, without the addresses that services inherit."""
    default_addresses = shared.default_addresses
    return {HEALTH: shared.health} | {
        name: _without_inherited_addresses(entry, default_addresses, stated) for name, entry in shared.entries.items()
    }


def _without_inherited_addresses(
    entry: Any, default_addresses: tuple[str, ...], stated: Mapping[str, tuple[str, ...]]
) -> Any:
    """Undo Service.with_default_addresses.

    A service that follows the floating addresses does not count as edited when those change.
    """
    if not isinstance(entry, Service):
        return entry
    inherits = entry.addresses == default_addresses and stated.get(entry.name) != entry.addresses
    addresses = () if inherits else entry.addresses or (OWN,)
    return entry if addresses == entry.addresses else replace(entry, addresses=addresses)


def _merged_entry(name: str, before: Sequence[Any], edited: Any, now: Any, conflicts: list[Conflict]) -> Any:
    """Merge one entry, and add to `conflicts`. None stands for a version that lacks the entry."""
    if _same(edited, now) or all(_same(edited, base) for base in before):
        return now
    if any(_same(now, base) for base in before):
        return edited
    before = [base for base in before if base]
    if edited is None:
        since = ", ".join(f"{_key(now, field)} = {_text(now, field)}" for field in _differing(now, before[0]))
        conflicts.append(Conflict(name, "removed", f"changed ({since})"))
        return now
    if now is None:
        since = ", ".join(f"{_key(edited, field)} = {_text(edited, field)}" for field in _differing(edited, before[0]))
        conflicts.append(Conflict(name, f"changed ({since})" if since else "present", ABSENT))
        return None
    values = {}
    for field in _differing(edited, now):
        if before and all(_value(base, field) == _value(edited, field) for base in before):
            continue
        if any(_value(base, field) == _value(now, field) for base in before):
            values[field] = getattr(edited, field)
        elif field == "target_port" and before and _follows_port(before[0]) and _follows_port(now):
            values[field] = edited.target_port  # The cluster's value has merely followed `port`.
        elif not (field == "target_port" and _follows_port(edited) and all(map(_follows_port, before or [now]))):
            conflicts.append(Conflict(f"{name}: {_key(now, field)}", _text(edited, field), _text(now, field)))
    return replace(now, **values)


def _follows_port(service: Service) -> bool:
    """Return whether `target_port` has its default, which is the value of `port`."""
    return service.target_port == service.port


def _same(first: Any, second: Any) -> bool:
    return bool(first == second or (first and second and not any(_differing(first, second))))


def _differing(first: Any, second: Any) -> Iterator[str]:
    return (field.name for field in fields(first) if _value(first, field.name) != _value(second, field.name))


def _value(entry: Any, field: str) -> object:
    """Return a field in a form for comparisons. The order of a service's members has no meaning."""
    value = getattr(entry, field)
    return sorted(value, key=attrgetter("name")) if field == "nodes" else value


def _key(entry: object, field: str) -> str:
    """Return the key of lb.toml that sets a field."""
    keys = {attribute: key for key, (attribute, _) in keys_of(type(entry)).items()}
    return keys.get(field, "announce" if field == "routed" else field)


def _text(entry: Any, field: str) -> str:
    """Return a value for a message. Like all differences, it leaves out the secrets of checks."""
    if field == "addresses" and not entry.addresses:
        return "not set"
    return pairs_of(entry).get(_key(entry, field)) or "not set"
