"""Describes the structures of the configuration files in an operator's words, for messages about wrong keys."""

import re
from collections.abc import Iterator
from typing import Any

from msgspec import inspect


def type_at(root: type[Any], key: str) -> inspect.Type:
    """Return the type of a key such as "load_balancer_quorum.addresses[0].port". An empty key is the whole file."""
    found = inspect.type_info(root)
    for part in re.findall(r"[^.\[\]]+", key):
        for each in _alternatives(found):
            if isinstance(each, inspect.StructType):
                found = next((field.type for field in each.fields if field.name == part), found)
            elif isinstance(each, inspect.VarTupleType):
                found = each.item_type
    return found


def keys_in(kind: inspect.Type) -> list[str]:
    """Return the keys of a table."""
    return [field.name for each in _alternatives(kind) if isinstance(each, inspect.StructType) for field in each.fields]


def tables_with(root: type[Any], name: str) -> list[str]:
    """Return the tables of a file that have a key of this name."""
    return [table for table in keys_in(inspect.type_info(root)) if name in keys_in(type_at(root, table))]


def expected(kind: inspect.Type) -> str:
    """Say what a value of this type looks like, such as "a whole number from 1 to 65535"."""
    match kind:
        case inspect.Metadata(type=inner, extra_json_schema=about):
            return str((about or {}).get("description") or expected(inner))
        case inspect.UnionType():
            return ", or ".join(expected(each) for each in kind.types if not isinstance(each, inspect.NoneType))
        case inspect.IntType(ge=least, le=most):
            return "a whole number" if least is None else f"a whole number from {least} to {most}"
        case inspect.BoolType():
            return "true or false"
        case inspect.StrType(min_length=least):
            return "text in quotes, and not empty" if least else "text, in quotes"
        case inspect.VarTupleType(min_length=least, max_length=most):
            return f"a list of {least or 0} to {most} entries, in [ and ]" if most else "a list, in [ and ]"
        case inspect.StructType() | inspect.DictType():
            return f"a table, such as {{ {next(iter(keys_in(kind)), 'key')} = … }}"
    return "text, in quotes"  # the types that reading.py decodes itself


def _alternatives(kind: inspect.Type) -> Iterator[inspect.Type]:
    if isinstance(kind, inspect.Metadata):
        yield from _alternatives(kind.type)
    elif isinstance(kind, inspect.UnionType):
        for each in kind.types:
            yield from _alternatives(each)
    else:
        yield kind
