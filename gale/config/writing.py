"""Writes TOML in the style of the sample files."""

from collections.abc import Mapping
from typing import Any

import tomlkit
from tomlkit.items import AoT, Array

from gale.config.text import printable
from gale.errors import ConfigError

EDITED_KIB_MAX = 256  # tomlkit needs hundreds of bytes for each line, even an empty comment.
WIDTH = 100  # A longer array gets one line for each value.


def to_toml(tables: Mapping[str, Mapping[str, Any] | list[Mapping[str, Any]]], *comments: str) -> str:
    """Render tables as TOML, with a line for each comment above the first one.

    A mapping becomes a [table], and a list of mappings becomes [[tables]]. Deeper mappings are written inline, and keys
    whose value is None are left out.
    """
    blocks = []
    for name, content in tables.items():
        if isinstance(content, Mapping):
            blocks.append(tomlkit.dumps({name: _table(content)}))
        else:
            blocks += [tomlkit.dumps({name: AoT([_table(table)])}) for table in content]
    return "".join(f"# {printable(comment)}\n" for comment in comments if comment) + "\n".join(blocks)


def with_values(text: str, values: Mapping[tuple[str, str], Any]) -> str:
    """Set keys, each named by its table, in a TOML text. All other keys and the comments stay as they are."""
    if len(text) > EDITED_KIB_MAX << 10:
        keys = " and ".join(map(".".join, values))
        raise ConfigError(f"{keys}: the file is too large for gale to edit: shorten it to {EDITED_KIB_MAX} KiB")
    document: Any = tomlkit.parse(text)
    for (table, key), value in values.items():
        if document[table].get(key) != value:
            document[table][key] = _inline(value)
    return tomlkit.dumps(document)


def _table(keys: Mapping[str, Any]) -> Any:
    table = tomlkit.table(is_super_table=False)
    for key, value in keys.items():
        if value is not None:
            item = _inline(value)
            if isinstance(item, Array) and len(item.as_string()) > WIDTH:
                item.multiline(True)
            table.raw_append(key, item)
    return table


def _inline(value: Any) -> Any:
    if isinstance(value, Mapping):
        table = tomlkit.inline_table()
        table.update({key: _inline(item) for key, item in value.items() if item is not None})
        return tomlkit.value(f"{{ {table.as_string()[1:-1]} }}")  # with spaces inside the braces
    if isinstance(value, list | tuple):
        array = tomlkit.array()
        array.extend(map(_inline, value))
        return array
    return value
