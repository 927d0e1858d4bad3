"""Decides which of a server's TCP connections its agent reports, so that l2 and l3 keep them when slots move.

A load balancer sends a packet of an unknown connection to the owner of its slot. So it asks each agent for the
connections in all other slots than the node's own, and pins those to the node (gale/lb/balancing/socket_reports.py).
The question follows from the present slot tables alone. A load balancer that has just booted therefore gets the same
answer as one that has seen every move, and none depends on another.
"""

import struct
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import groupby

KEY_SIZE = 36
"""A connection's key has the client's and the service's address in 16 bytes each, and then both ports. All are in
network order, as in `struct stray_key` (bpf/dsr/pinned_connections.h)."""
RECORD = struct.Struct(f"!{KEY_SIZE}sH")
"""A report names a connection by its key and the low bits of its hash, which select its slot in a table of any size."""
UNKNOWN = -1
"""This replaces the number of a service's connections if the agent may not be able to see them."""

_KEY = struct.Struct("!QQQQI")
_MAPPED = 0xFFFF  # These are the upper 96 bits of an IPv4 address in a key.
_SEED, _BITS, _TCP = 0x9E3779B97F4A7C15, (1 << 64) - 1, 6


@dataclass(frozen=True, slots=True)
class ServiceSlots:
    """ServiceSlots describes one l2 or l3 service to one node."""

    name: str
    listeners: tuple[bytes, ...]  # Each is a result of `listener_of`.
    affinity: bool  # The client's address alone selects the slot.
    slots: int
    own: tuple[int, ...] = ()  # These are the start and the end of each run of slots whose packets reach the node.


@dataclass(frozen=True, slots=True)
class SocketQuery:
    """A SocketQuery asks an agent for the connections outside its node's own slots, and for all later changes."""

    session: int  # If this differs from the last query's, the agent forgets what it has reported.
    serial: int
    services: tuple[ServiceSlots, ...]


@dataclass(frozen=True, slots=True)
class SocketReport:
    """A SocketReport is one part of the answer to a query."""

    session: int
    serial: int
    added: bytes = b""  # Both of these consist of RECORDs.
    removed: bytes = b""
    counts: tuple[int, ...] | None = None  # The last part has the number of reported connections for each service.


def listener_of(key: bytes) -> bytes:
    """Return the service's address and port in a key."""
    return key[16:32] + key[34:36]


def runs_by_owner(owners: Iterable[int]) -> dict[int, tuple[int, ...]]:
    """Return `ServiceSlots.own` for each number in a slot table."""
    runs, start = defaultdict[int, list[int]](list), 0
    for owner, run in groupby(owners):
        end = start + len(list(run))
        runs[owner] += start, end
        start = end
    return {owner: tuple(bounds) for owner, bounds in runs.items()}


def records_outside(services: Sequence[ServiceSlots], keys: Iterable[bytes]) -> list[set[bytes]]:
    """Return, for each service, the records of its connections that are not in the node's own slots."""
    found = [set[bytes]() for _ in services]
    by_listener = {}
    for service, records in zip(services, found, strict=True):
        is_own = bytearray(service.slots)
        for start, end in zip(service.own[::2], service.own[1::2], strict=False):
            is_own[start:end] = b"\1" * len(is_own[start:end])
        by_listener.update(dict.fromkeys(service.listeners, (service, is_own, records)))
    for key in keys:
        if entry := by_listener.get(listener_of(key)):
            service, is_own, records = entry
            hashed = slot_hash(key, service.affinity)
            if not is_own[hashed % service.slots]:
                records.add(RECORD.pack(key, hashed))
    return found


def slot_hash(key: bytes, affinity: bool) -> int:
    """Return the low 16 bits of the hash that selects a connection's slot. This repeats bpf/lib/hash.h."""
    client_high, client_low, address_high, address_low, ports = _KEY.unpack(key)
    if affinity:
        return _mix(_mix(_SEED ^ client_high) ^ client_low) & 0xFFFF
    if not address_high and address_low >> 32 == _MAPPED:
        addresses = _mix(_SEED ^ ((client_low << 32 & _BITS) | (address_low & 0xFFFFFFFF)))
    else:
        addresses = _mix(_mix(_SEED ^ client_high) ^ client_low ^ (address_low + address_high * _SEED & _BITS))
    return _mix(addresses ^ (_TCP << 32 | ports)) & 0xFFFF


def _mix(value: int) -> int:
    value = (value ^ value >> 30) * 0xBF58476D1CE4E5B9 & _BITS
    value = (value ^ value >> 27) * 0x94D049BB133111EB & _BITS
    return value ^ value >> 31
