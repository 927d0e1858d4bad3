"""Describes the configuration in force at a load balancer, as text under the keys of lb.toml and without secrets."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from gale.config.reading import Duration, Table

if TYPE_CHECKING:
    from gale.config.lb import LbConfig

LEFT_OUT = frozenset({"tls.key"})
SHARED = (
    "node_health.",
    "public_interface.announce",
    "public_interface.clients_port",
    "public_interface.virtual_addresses",
    "forwarding.",
)
"""Keys with these prefixes must agree on all load balancers. core/shared_config.py reports them, by service."""
LOCAL_EXCEPTIONS = frozenset({"forwarding.flows", "forwarding.learning_time"})
"""These keys have a shared prefix, but may differ between load balancers."""


@dataclass(frozen=True, slots=True)
class EffectiveConfig:
    """An EffectiveConfig is what a load balancer reports about the configuration that it runs with.

    shared, hash  the keys that must agree on all load balancers, and their hash
    own           the keys that may differ
    serves        for each service, the addresses, ports and protocols at which this load balancer serves it
    machine       facts about the machine that it runs on
    """

    shared: Mapping[str, str] = field(default_factory=dict)
    hash: str = ""
    own: Mapping[str, str] = field(default_factory=dict)
    warnings: tuple[str, ...] = ()
    serves: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    machine: Mapping[str, str] = field(default_factory=dict)
    own_tables: Mapping[str, Any] = field(default_factory=dict)  # the file without its shared keys
    loaded: "LbConfig | None" = None  # This is the whole file, for comparison with another one. It is never shown.


def own_keys(file: Table) -> dict[str, str]:
    """Return the keys that may differ between load balancers, as text and with defaults filled in."""
    return {key: text for key, text in sorted(_keys(file)) if _is_own(key)}


def _is_own(key: str) -> bool:
    return key not in LEFT_OUT and (key in LOCAL_EXCEPTIONS or not key.startswith(SHARED))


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
