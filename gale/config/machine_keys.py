"""Derives from the Table classes which keys concern one machine, and what a reload does with each of them.

A key needs a restart unless its type is marked as `Reloadable`, so a reload cannot ignore a new key silently.
"""

from collections.abc import Iterator, Mapping
from typing import Annotated, Any, NamedTuple, TypeVar, get_args

import msgspec

from gale.config.reading import Table
from gale.config.services import is_shared

T = TypeVar("T")

Reloadable = Annotated[T, "reloadable"]
"""A reload applies this key, so the program must read it from the newest configuration. A table counts as one key."""
OneKey = Annotated[T, "one key"]
"""This table counts as one key, which needs a restart."""


class MachineKey(NamedTuple):
    """A MachineKey is the value that a key has in one file, and whether a reload can change it."""

    value: Any
    is_reloadable: bool


MachineKeys = Mapping[str, MachineKey]
"""These are the keys by the names that operators know, such as "web.port", or "[tls]" for a whole table."""


def machine_keys(file: Table, effective: Mapping[str, object], has_shared_keys: bool = False) -> MachineKeys:
    """Return all keys of the machine, also those that the file leaves out.

    `effective` has the values of keys that can be written in several ways, or whose default depends on something else.
    Without it, they would count as changed whenever they are written differently, and only then.
    """
    keys = dict(_keys(type(file), file, "", has_shared_keys))
    return keys | {name: keys[name]._replace(value=value) for name, value in effective.items()}


def table_type(annotation: Any) -> type[Table] | None:
    """Return the class of a field that holds one table, which may be optional or marked. Otherwise return None."""
    if isinstance(annotation, type) and issubclass(annotation, Table):
        return annotation
    parts = get_args(annotation)
    return None if ... in parts else next(filter(None, map(table_type, parts)), None)


def _keys(kind: type[Table], table: Table | None, prefix: str, skips_shared: bool) -> Iterator[tuple[str, MachineKey]]:
    """Yield the keys in and below a table. If the file lacks the table, they have their defaults."""
    for field in msgspec.structs.fields(kind):
        name, value = prefix + field.name, getattr(table, field.name, field.default)
        marks, inner = getattr(field.type, "__metadata__", ()), table_type(field.type)
        if skips_shared and is_shared(name):
            continue
        if inner is None or marks:
            yield f"[{name}]" if inner else name, MachineKey(value, "reloadable" in marks)
            continue
        # An empty table can have a meaning too. If it has a required key, that key already tells whether it is there.
        if field.default is None and not any(key.required for key in msgspec.structs.fields(inner)):
            yield f"[{name}]", MachineKey(value is not None, is_reloadable=False)
        yield from _keys(inner, value, f"{name}.", skips_shared)
