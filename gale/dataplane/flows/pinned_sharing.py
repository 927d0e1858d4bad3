"""TCP connections of l2 and l3 whose slot has moved, for the other load balancers: where they belong
(bpf/pinned_connections.h).

The packet path does nothing for this. Its table is small, so all of it is read for each look.
"""

import ctypes
import struct
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from typing import Any

from gale.core.view import NO_NODE
from gale.dataplane.flows.live_tables import receives_traffic
from gale.dataplane.flows.pinned_connections import FORGOTTEN_S, PinnedConnections, is_needed
from gale.dataplane.maps import Maps
from gale.dataplane.slot_moves import JIFFIES, MovedSlots, age
from gale.errors import DataplaneError
from gale.linux.bpf import jiffies
from gale.linux.bpf.bpf_map import BpfMap
from gale.linux.bpf.struct_array import StructArray
from gale.types import SHARED_PINNED_SIZE, SharedFlows

BATCH = 1_024
"""Entries that are read together, and told in one part."""

_RECORD = struct.Struct("=36s16sHHIB3x")
"""The start of struct stray_key (client, address, ports), the node's address and number, the slot, milliseconds since
the last packet, and whether the client has ended the connection."""
_KEY, _KEY_END = 36, bytes(4)
"""Bytes of the key that are told, and the rest of it, unless the entry is about a listener
(bpf/previous_listener.c)."""
_MS = 1_000

assert _RECORD.size == SHARED_PINNED_SIZE


class PinnedConnectionTransfer:
    def __init__(self, strays: PinnedConnections, table: BpfMap, maps: Maps, leases: BpfMap) -> None:
        self._pinned, self._table, self._maps, self._leases = strays, table, maps, leases
        self._hz = jiffies.per_second()
        self._keys, start = struct.Struct(f"{table.key_size}s"), table.Leaf.node.offset
        self._states = struct.Struct(f"{start}x{ctypes.sizeof(table.Leaf) - start}s")
        """Of a value: all that says where the connection belongs."""
        self._sent = set[int]()
        """Hashes of keys and states that the others know."""

    def changes(self) -> Iterator[SharedFlows]:
        """As gale.contracts.FlowSharing."""
        before, told = self._sent, set[int]()
        for keys, values in self._batches():
            states = zip(self._keys.iter_unpack(keys), self._states.iter_unpack(values), strict=True)
            marks = list(map(hash, states))
            told.update(before.intersection(marks))
            new = [place for place, mark in enumerate(marks) if mark not in before]
            found = self._serialise(keys, values, new, self._pinned.copies) if new else {}
            told.update(marks[place] for place in found)
            yield SharedFlows({}, b"", strays=b"".join(found.values()))
        self._sent = told

    def everything(self) -> Iterator[SharedFlows]:
        for keys, values in self._batches():
            found = self._serialise(keys, values, range(len(keys) // self._table.key_size), {})
            yield SharedFlows({}, b"", strays=b"".join(found.values()))

    def _batches(self) -> Iterator[tuple[bytes, bytes]]:
        if self._maps.slots.has_moved:
            yield from self._table.batches(BATCH)

    def _serialise(
        self, keys: bytes, values: bytes, places: Iterable[int], copies: Mapping[int, int]
    ) -> dict[int, bytes]:
        """What is to be told of these places, which is nothing for `copies`."""
        size, now, strays = self._table.key_size, jiffies.now(), StructArray(values, self._table.Leaf)
        is_served = cache(lambda floating: receives_traffic(floating, self._leases))
        numbers, found = strays.column("node").tolist(), dict[int, bytes]()
        for place in places:
            if numbers[place] == NO_NODE:
                continue
            key, connection = keys[place * size : (place + 1) * size], strays.entry(place)
            if copies and copies.get(hash(key)) == connection.seen:
                found[place] = b""
                continue
            service, floating = self._listener(key)
            table, quiet = self._maps.slots.tables.get(service), _idle_jiffies(connection.seen, now)
            if table is None or not is_served(floating) or not self._maps.has_node(connection.node, connection.birth):
                continue
            if _is_in_effect(table, connection.slot, quiet, now) and is_needed(connection, quiet / self._hz):
                address, quiet_ms = self._maps.address(connection.node), quiet * _MS // self._hz
                found[place] = _RECORD.pack(
                    key[:_KEY], address, connection.node, connection.slot, quiet_ms, connection.ended
                )
        return found

    def adopt(self, told: bytes) -> int:
        """Enter connections that another load balancer has told. Returns how many were none. Raises DataplaneError."""
        if len(told) % SHARED_PINNED_SIZE:
            raise DataplaneError(f"{len(told)} bytes are no connections of {SHARED_PINNED_SIZE} bytes each")
        if not self._maps.slots.learning:
            return 0
        now, refused, changed = jiffies.now(), 0, dict[bytes, Any]()
        unflagged = defaultdict[str, dict[int, int]](dict)
        for start, address, number, hashed, quiet_ms, ended in _RECORD.iter_unpack(told):
            key = start + _KEY_END
            service, _ = self._listener(key)
            table = self._maps.slots.tables.get(service)
            if table is None:
                continue
            if not self._maps.is_in_range(number, hashed) or quiet_ms > FORGOTTEN_S * _MS:
                refused += 1
                continue
            slot, quiet = hashed % table.slots, quiet_ms * self._hz // _MS
            if slot in table.moved:
                quiet = min(quiet, table.flagged_for(slot, now))
            else:  # Its move has yet to come here, or was before this load balancer started.
                unflagged[service][slot] = max(quiet, unflagged[service].get(slot, 0))
            identity = number, self._maps.generation_of(number, address), min(ended, 1)
            if connection := self._updated_entry(self._existing_entry(key, table, now), identity, quiet, now):
                connection.slot, connection.seen = hashed, (now - quiet) % JIFFIES
                changed[key] = connection
        self._table.update_many(changed)
        if len(self._pinned.copies) > self._table.max_entries:  # the kernel has dropped some
            self._pinned.copies.clear()
        self._pinned.copies.update((hash(key), connection.seen) for key, connection in changed.items())
        for service, slots in unflagged.items():
            self._maps.slots.flag(service, {slot: now - quiet for slot, quiet in slots.items()})
        return refused

    def _listener(self, key: bytes) -> tuple[str, int]:
        """The service of a connection and the number of its floating address; no service if its address stays."""
        service, floating = self._maps.directory.dsr_tcp_listeners.get(_listener_key(key), ("", 0))
        return service if floating else "", floating

    def _existing_entry(self, key: bytes, table: MovedSlots, now: int) -> Any:
        """The entry that is here, or None."""
        value = self._table.lookup(key)
        connection = self._table.Leaf.from_buffer_copy(value) if value else None
        return (
            connection
            if connection and _is_in_effect(table, connection.slot, _idle_jiffies(connection.seen, now), now)
            else None
        )

    def _updated_entry(self, known: Any, identity: tuple[int, int, int], quiet: int, now: int) -> Any:
        """The entry with what was told; None if that is nothing new. Whoever saw the client last is right. What a SYN
        has left stays."""
        connection = known or self._table.Leaf()
        if known and known.node != NO_NODE:
            later = _idle_jiffies(known.seen, now) - quiet
            same = (known.node, known.birth, known.ended) == identity
            if later < (self._hz if same else -self._hz):  # packets renew `seen` once a second
                return None
        connection.node, connection.birth, connection.ended = identity
        return connection


def _listener_key(key: bytes) -> bytes:
    """Address and port of the listener; nothing that is one for an entry about a listener."""
    return key[16:32] + key[34:36] if key.endswith(_KEY_END) else b""


def _idle_jiffies(seen: int, now: int) -> int:
    """Jiffies since then. The packet path may have written it a little later than `now`."""
    ticks = age(seen, now)
    return ticks if ticks < JIFFIES // 2 else 0


def _is_in_effect(table: MovedSlots, slot: int, quiet: int, now: int) -> bool:
    """Whether the packet path heeds an entry that was last seen so long ago."""
    slot %= table.slots
    return slot in table.moved and quiet <= table.flagged_for(slot, now)
