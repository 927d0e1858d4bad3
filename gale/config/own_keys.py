"""Lists the keys of lb.toml that may differ between load balancers, as text and without secrets."""

from collections.abc import Iterator
from typing import Any

from gale.config.address_command import AddressCommand
from gale.config.health import LocalProbe
from gale.config.reading import Duration, Table
from gale.config.services import is_shared

ADDRESS_COMMAND = "public_interface.address_command"
SECRET = ("tls.key", "local_check.", ADDRESS_COMMAND)  # Keys that begin like this are not shown as they are written.


def own_keys(file: Table, local_check: LocalProbe, address_command: AddressCommand) -> dict[str, str]:
    """Return the keys that may differ between load balancers, as text and with defaults filled in."""
    keys = {key: text for key, text in _keys(file) if not key.startswith(SECRET) and not is_shared(key)}
    if local_check.check:
        keys["local_check"] = local_check.check.text()
        keys["local_check.interval"] = f"{local_check.interval_s * 1_000:.0f}ms"
        keys["local_check.timeout"] = f"{local_check.timeout_s * 1_000:.0f}ms"
    if address_command != AddressCommand():
        keys[ADDRESS_COMMAND] = repr(address_command)
    return dict(sorted(keys.items()))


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
