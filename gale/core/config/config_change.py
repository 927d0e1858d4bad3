"""Defines changes of the shared configuration, and the record that the log keeps of each.

owners.py applies them. A change that is too large for one log entry travels in several parts.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import chain
from typing import Any

from gale.core.config.keys import list_of, read_key, require, table
from gale.core.config.listed_node import ListedNode
from gale.core.config.networks import network_batches
from gale.core.config.server_names import name_batches
from gale.core.config.service import FloatingAddress, Service, read_service
from gale.core.config.shared_config import HealthPolicy, SharedConfig
from gale.core.text.spelling import unknown_key

FILE, OPERATOR = "lb.toml", "operator"  # These are the two built-in owners.
SERVICES_MAX = 4_096
TABLES = ("service", "node", "floating_address", "node_health")
LONG_LISTS = {**dict.fromkeys(("allow", "deny", "exempt_clients"), network_batches), "server_names": name_batches}
"""These keys of a service may have thousands of values. Each comes with the function that cuts it into batches."""


@dataclass(frozen=True, slots=True)
class Change:
    """A Change adds or replaces some entries of one owner, and removes others."""

    owner: str
    services: tuple[Service, ...] = ()
    floating: tuple[FloatingAddress, ...] = ()
    nodes: tuple[ListedNode, ...] = ()
    health: HealthPolicy | None = None  # None leaves the policy as it is. Only the owner FILE may set it.
    remove: tuple[str, ...] = ()  # labels, such as "service web" (SharedConfig.entries)
    whole: bool = False  # All other entries of the owner are removed.
    base: int = 0  # The change is refused unless the configuration is at this revision. 0 accepts any.
    takes: tuple[str, ...] = ()  # The entries with these labels are taken from their present owners.

    @classmethod
    def to(cls, owner: str, shared: SharedConfig) -> "Change":
        """Return the change that replaces all entries of an owner by this configuration."""
        health = shared.health if owner == FILE else None
        return cls(owner, shared.services, shared.floating, shared.nodes, health, whole=True)

    @property
    def shared(self) -> SharedConfig:
        return SharedConfig(self.health or HealthPolicy(), self.services, self.floating, self.nodes)

    @property
    def size(self) -> int:
        """Estimate the size of the change: 1 for each entry and member, and a tenth for each network and name."""
        inner = sum(
            len(service.nodes) + len(service.more_nodes) + sum(len(getattr(service, name)) for name in LONG_LISTS) // 10
            for service in self.services
        )
        return sum(len(getattr(self, name)) for name in LISTS) + inner


LISTS = ("services", "floating", "nodes", "remove", "takes")


def joined(parts: Sequence[Change]) -> Change:
    """Reassemble the change that was split into these parts."""
    lists: dict[str, Any] = {name: tuple(entry for part in parts for entry in getattr(part, name)) for name in LISTS}
    lists["services"] = tuple(_join_services(lists["services"]))
    return replace(parts[-1], **lists)


def split_services(services: Iterable[Service]) -> Iterator[Service]:
    """Yield each service, followed by its long lists in batches, because those may be longer than a part.

    A batch has the form of a service without a name.
    """
    for service in services:
        emptied: dict[str, Any] = dict.fromkeys(LONG_LISTS, ())
        yield replace(service, **emptied) if has_long_lists(service) else service
        for name, batches in LONG_LISTS.items():
            for batch in batches(getattr(service, name)):
                values: dict[str, Any] = {name: batch}
                yield Service("", **values)


def has_long_lists(service: Service) -> bool:
    return any(getattr(service, name) for name in LONG_LISTS)


def _join_services(pieces: Iterable[Service]) -> Iterator[Service]:
    """Undo `split_services`."""
    groups: list[list[Service]] = []
    for piece in pieces:
        if piece.name or not has_long_lists(piece) or not groups:
            groups.append([])
        groups[-1].append(piece)
    for group in groups:
        if len(group) == 1:
            yield group[0]
            continue
        lists: dict[str, Any] = {name: tuple(chain(*(getattr(part, name) for part in group))) for name in LONG_LISTS}
        yield replace(group[0], **lists)


def change_of(tables: Mapping[str, object], owner: str, whole: bool) -> Change:
    """Read a change from tables in the form of lb.toml. Raises InvalidKeyError."""
    for name in tables:
        require(name in TABLES, name, None, unknown_key(name, TABLES))
    return Change(
        owner,
        read_key("service", list_of(read_service, SERVICES_MAX), tables.get("service", ())),
        read_key("floating_address", list_of(table(FloatingAddress)), tables.get("floating_address", ())),
        read_key("node", list_of(table(ListedNode)), tables.get("node", ())),
        read_key("node_health", table(HealthPolicy), tables["node_health"]) if "node_health" in tables else None,
        whole=whole,
    )


@dataclass(frozen=True, slots=True)
class Revision:
    """A Revision is the history's record of one committed change, with the change that would undo it."""

    number: int
    time_ms: int
    owner: str
    who: str
    why: str
    summary: str
    undo: Change


@dataclass(frozen=True, slots=True)
class Changed:
    """Changed is the response to a change. It has the resulting revision, and a line for each difference."""

    revision: int
    differences: tuple[str, ...]
