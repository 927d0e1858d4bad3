"""Computes a hash of each field of the state, so that replicas can compare their states.

Equal states have equal hashes, whether they come from a log or from a snapshot. States are immutable and share their
unchanged parts, so only the nodes, services, slot tables and bans that changed since the last digest are read.

The hashes cover the names of fields, and replicas of different versions compare them. A field of the state, or of
anything inside it, must therefore never be renamed.
"""

from collections.abc import Mapping
from dataclasses import fields, is_dataclass
from functools import cache
from hashlib import blake2b
from typing import Any

from gale.core.ban_table import BanTable
from gale.core.config_change import Change, Revision
from gale.core.shared_config import SharedConfig
from gale.core.state import ClusterState
from gale.core.steps import Steps

DIGEST_BYTES = 8

NOT_COMPARED = frozenset(
    {
        # Versions word these for people differently, and a replica keeps what an earlier version wrote.
        *("transitions", "cause", "summary"),
        # Earlier versions did not store all of these. Any effect that a difference has shows in the other fields.
        *("birth", "load_balancers", "proposers", "forgotten_epoch", "clock_ms"),
        # These repeat other fields.
        *("reference", "addresses"),
    }
)
"""Fields with these names are not hashed, in the state or in anything inside it."""

_COLLECTIONS = (Mapping, tuple, BanTable, SharedConfig, Change, Revision)  # These are hashed in steps, item by item.
# The key is the object's id, which cannot be reused while the object is kept here.
_HashCache = dict[int, tuple[object, bytes]]


class Digester:
    """A Digester hashes successive states, and caches the hashes of the last state's parts."""

    def __init__(self) -> None:
        self._last: dict[str, tuple[object, bytes, _HashCache]] = {}

    def digest_in_steps(self, state: ClusterState) -> Steps[dict[str, bytes]]:
        """Return a hash for each field that replicas compare."""
        for name in _compared(ClusterState):
            value = getattr(state, name)
            last = self._last.get(name)
            if last is None or last[0] is not value:
                known: _HashCache = {}
                digest = yield from _hash_in_steps(value, last[2] if last else {}, known)
                self._last[name] = value, digest, known
        return {name: digest for name, (_, digest, _) in self._last.items()}


def _hash_in_steps(value: Any, before: _HashCache, known: _HashCache) -> Steps[bytes]:
    """Hash a value. Hashes of its items are taken from `before` where possible, and are added to `known`."""
    if isinstance(value, _COLLECTIONS):
        hasher = blake2b(digest_size=DIGEST_BYTES)
        for key, item in _items(value):
            hasher.update(repr(key).encode() + (yield from _hash_in_steps(item, before, known)))
        return hasher.digest()
    if not (cached := known.get(id(value)) or before.get(id(value))):
        cached = value, blake2b(repr(_canonical(value)).encode(), digest_size=DIGEST_BYTES).digest()
    known[id(value)] = cached
    yield
    return cached[1]


def _items(value: Any) -> list[tuple[object, object]]:
    if isinstance(value, tuple):
        return list(enumerate(value))
    if isinstance(value, Mapping):
        return [(key, value[key]) for key in sorted(value)]
    return [(name, getattr(value, name)) for name in _compared(value.__class__)]


def _canonical(value: Any) -> object:
    """Return the value as lists and scalars, in an order that does not depend on how it was built."""
    if isinstance(value, str):
        return str(value)  # This also converts a member of a StrEnum.
    if isinstance(value, int):
        return int(value)
    if isinstance(value, bytes):
        return blake2b(value, digest_size=DIGEST_BYTES).digest()
    if isinstance(value, frozenset):
        return sorted(value)
    if isinstance(value, tuple):
        return value if all(type(element) is str for element in value) else [_canonical(element) for element in value]
    if is_dataclass(value) or isinstance(value, Mapping):
        return [(key, _canonical(item)) for key, item in _items(value)]
    return value


@cache
def _compared(kind: Any) -> tuple[str, ...]:
    return tuple(field.name for field in fields(kind) if field.compare and field.name not in NOT_COMPARED)
