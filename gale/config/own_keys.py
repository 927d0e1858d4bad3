"""Lists the keys of lb.toml that may differ between load balancers, as text and without secrets."""

from collections.abc import Iterator
from typing import Any

from gale.config.reading import Duration, Table
from gale.config.services import is_shared

LEFT_OUT = frozenset({"tls.key"})


def own_keys(file: Table) -> dict[str, str]:
    """Return the keys that may differ between load balancers, as text and with defaults filled in."""
    return {key: text for key, text in sorted(_keys(file)) if key not in LEFT_OUT and not is_shared(key)}


def _keys(file: Table) -> Iterator[tuple[str, str]]:
    for table in file.__struct_fields__:
        entries = getattr(file, table)
        if isinstance(entries, Table):
            for key in entries.__struct_fields__:
                if (value := getattr(entries, key)) is not None:
                    yield f"{table}.{key}", _text(value)


def _text(value: Any) -> str:
    if isinstance(value, tuple):
        return ", ".join(map(_text, value))
    if isinstance(value, Table):
        return ":".join(_text(part) for name in value.__struct_fields__ if (part := getattr(value, name)) is not None)
    if isinstance(value, bool):
        return "true" if value else "false"
    return f"{int(value)}ms" if isinstance(value, Duration) else str(value)
