"""Describes the keys of the configuration files.

A key's description is the docstring below its field. Its default comes from the declaration, unless the docstring has a
last paragraph that begins with "Default:" or "Required".
"""

import inspect
import json
from collections.abc import Iterator, Mapping
from dataclasses import MISSING
from functools import partial

import msgspec

from docgen.markdown import Sections, docstrings, paragraphs, wrapped
from gale.config.lb import LbFile
from gale.config.machine_keys import table_type
from gale.config.node import NodeFile
from gale.config.reading import Duration, Size, Table
from gale.config.services import is_shared
from gale.config.wireguard import WireGuardTable
from gale.core.config.check import Check
from gale.core.config.check_steps import Step
from gale.core.config.keys import duration_text, keys_of
from gale.core.config.listed_node import ListedNode
from gale.core.config.service import FloatingAddress, Member, Service
from gale.core.config.shared_config import HealthPolicy
from gale.kubernetes.config import AddressPool, KubernetesConfig, MetricsPort

SHARED = "This key is shared by the cluster."


def entry(name: str, docstring: str | None, default: object, remark: str = "") -> Iterator[str]:
    """Yield the heading, description and default of a key. A key without a default has MISSING."""
    if not docstring:
        raise ValueError(f"the key {name} has no description: write a docstring below its field")
    text = paragraphs(docstring)
    last = text.pop() if text[-1].startswith(("Default:", "Required")) else _default_text(default)
    yield f"### {name}"
    yield from map(wrapped, text)
    if last or remark:
        yield wrapped(f"{last} {remark}".strip())


def _default_text(default: object) -> str:
    if default is MISSING:
        return "Required."
    if not default and default is not False:
        return ""  # The page says once that such a key is unset by default.
    if isinstance(default, Duration):
        default = duration_text(default)
    elif isinstance(default, Size):
        default = f"{default // 1_000_000}MB"
    return f"Default: `{json.dumps(default)}`."


def declared_keys(kind: type, prefix: str, *, tables: tuple[str, ...] = ()) -> Iterator[str]:
    """Describe a dataclass whose fields are declared with `key`. Its `tables` are described elsewhere."""
    described = docstrings(kind)
    for name, (attribute, declaration) in keys_of(kind).items():
        default = declaration.default
        if name not in tables:
            shown = Duration(default) if attribute.endswith("_ms") else default
            yield from entry(prefix + name, described.get(attribute), shown)


def table_keys(kind: type[Table], table: str, *, in_lb_toml: bool = False) -> Iterator[str]:
    """Describe the keys of a Table, except for those that it borrows from a dataclass such as Service."""
    for field in msgspec.structs.fields(kind):
        owner = next(base for base in kind.__mro__ if field.name in inspect.get_annotations(base))
        if _is_in_source(owner):
            default = MISSING if field.required else field.default
            # The page's introduction names the tables that are shared as a whole.
            remark = SHARED if in_lb_toml and is_shared(f"{table}.{field.name}") and not is_shared(table) else ""
            yield from entry(f"{table}.{field.name}", docstrings(owner).get(field.name), default, remark)


def _is_in_source(kind: type) -> bool:
    """Return whether a class is written out, and not built from a dataclass by msgspec.defstruct."""
    return kind.__doc__ is not None


def _tables(file: type[Table]) -> Mapping[str, type[Table]]:
    """Return the tables of a file, without repeatable ones such as [[service]]."""
    return {field.name: kind for field in msgspec.structs.fields(file) if (kind := table_type(field.type))}


def _reloadable(kind: type[Table], prefix: str = "") -> Iterator[str]:
    """Yield the names of the keys and whole tables that are marked as Reloadable."""
    for field in msgspec.structs.fields(kind):
        name, inner = prefix + field.name, table_type(field.type)
        if "reloadable" in getattr(field.type, "__metadata__", ()):
            yield f"`[{name}]`" if inner else f"`{name}`"
        elif inner:
            yield from _reloadable(inner, f"{name}.")


def _reload_rule(file: type[Table]) -> str:
    *others, last = _reloadable(file)
    return wrapped(
        f"Of the machine's own keys, a reload applies {', '.join(others)} and {last}. The rest need a restart."
    )


def lb_toml() -> Iterator[str]:
    yield _reload_rule(LbFile)
    for table, kind in _tables(LbFile).items():
        if table == "node_health":
            yield from declared_keys(HealthPolicy, "node_health.")
        yield from table_keys(kind, table, in_lb_toml=True)


def node_toml() -> Iterator[str]:
    yield _reload_rule(NodeFile)
    for table, kind in _tables(NodeFile).items():
        yield from table_keys(kind, table)


def kubernetes_toml() -> Iterator[str]:
    yield from declared_keys(KubernetesConfig, "", tables=("pool", "web"))
    yield from declared_keys(AddressPool, "pool.")
    yield from declared_keys(MetricsPort, "web.")


SECTIONS: Sections = {
    "keys of lb.toml": lb_toml,
    "keys of a service": partial(declared_keys, Service, "service."),
    "keys of a member": partial(declared_keys, Member, "member."),
    "keys of a listed node": partial(declared_keys, ListedNode, "node."),
    "keys of a floating address": partial(declared_keys, FloatingAddress, "floating_address."),
    "keys of a check": partial(declared_keys, Check, "check."),
    "keys of a step": partial(declared_keys, Step, "step."),
    "keys of WireGuard": partial(table_keys, WireGuardTable, "private_interface.wireguard"),
    "keys of node.toml": node_toml,
    "keys of kubernetes.toml": kubernetes_toml,
}
