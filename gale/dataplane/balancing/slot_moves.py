"""Marks the slots of an l2 or l3 service that get another node, so that their open connections stay on the old one.

These modes keep no flow entries, so a connection would break when its slot gets another owner. Such a slot therefore
gets the flag MOVED, which makes the packet path look for pinned connections (bpf/dsr/pinned_connections.h). For a grace
period after the move, called the learning time, it also pins every established connection that it sees there. That
period ends early when the previous owner's agent has reported its connections (gale/lb/balancing/socket_reports.py).
flows/cleanup.py clears the flag once that time is over and no connection needs the slot any more.

The owners are the same on all load balancers. The flags are not, because they depend on the connections that each one
has seen. All times here are in jiffies.
"""

import struct
import sys
from array import array
from collections.abc import Container, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cache, cached_property

from gale.core.forwarding.view import NO_NODE
from gale.dataplane.encoding.jiffies import JIFFIES_MODULUS, age

MOVED = 0x8000
"""This flag is set in the two bytes of a slot's owner (bpf/abi.h)."""

_MOVE = struct.Struct("=IIHxx")
"""This is `struct move` of bpf/abi.h: when the slot was flagged, when its learning time last began, and its owner until
then.
"""
_OWNER_BYTES = 2
_zeroes = cache(bytes)


@dataclass(frozen=True)
class FlaggedSlotTable:
    """A FlaggedSlotTable holds all slots of one service with their flags, in the layout that the packet path reads."""

    owners: bytes
    """Each slot has two bytes here: the number of its owner, and the flag MOVED."""
    moves: bytes
    """Each slot has a `struct move` here, which is all zeroes unless the slot is flagged."""

    @staticmethod
    def of_bytes(table: bytes) -> "FlaggedSlotTable":
        """Read a value of the map `slot_tables`, which versions up to 0.3 have."""
        owners = len(table) * _OWNER_BYTES // (_OWNER_BYTES + _MOVE.size)
        return FlaggedSlotTable(table[:owners], table[owners:])

    @staticmethod
    def of(owners: bytes) -> "FlaggedSlotTable":
        """Return a table in which no slot has moved."""
        return FlaggedSlotTable(owners, _zeroes(len(owners) // _OWNER_BYTES * _MOVE.size))

    @property
    def slots(self) -> int:
        return len(self.owners) // _OWNER_BYTES

    @cached_property
    def has_moved(self) -> bool:
        """Tell whether any slot is flagged. The flag is the highest bit of an owner, which `isascii` finds very
        quickly.
        """
        high_byte = 1 if sys.byteorder == "little" else 0
        return not self.owners[high_byte::_OWNER_BYTES].isascii()

    @cached_property
    def moved(self) -> frozenset[int]:
        """Return the flagged slots."""
        if not self.has_moved:
            return frozenset()
        return frozenset(slot for slot, owner in enumerate(memoryview(self.owners).cast("H")) if owner & MOVED)

    def owner(self, slot: int) -> int:
        return memoryview(self.owners).cast("H")[slot] & ~MOVED

    def past_learning(self, now: int, learning: int) -> Iterator[tuple[int, int]]:
        """Yield each flagged slot whose learning time is over, and when that time began. `learning` is its length."""
        for slot in self.moved:
            _, began, _ = _move(self.moves, slot)
            if age(began, now) >= learning:
                yield slot, began

    def flagged_for(self, slot: int, now: int) -> int:
        """Return the jiffies since a slot was flagged."""
        since, _, _ = _move(self.moves, slot)
        return age(since, now)

    def lost_by(self, nodes: Container[int]) -> list[int]:
        """Return the flagged slots whose previous owner is one of these nodes."""
        return [slot for slot in self.moved if _move(self.moves, slot)[2] in nodes]

    def last_loss_age(self, node: int, now: int) -> int | None:
        """Return the jiffies since the node last lost a slot, or None if it lost none of the flagged ones."""
        return min((age(began, now) for began in self._lost.get(node, ())), default=None)

    @cached_property
    def _lost(self) -> Mapping[int, set[int]]:
        """Return, for each node, the times at which it lost slots that are still flagged."""
        lost: dict[int, set[int]] = {}
        for slot in self.moved:
            _, began, previous = _move(self.moves, slot)
            lost.setdefault(previous, set()).add(began)
        return lost


def with_new_owners(table: FlaggedSlotTable, owners: bytes, now: int, learning: int) -> FlaggedSlotTable:
    """Return the table after its slots were given to these owners. A slot that gets another owner is flagged.

    If the two tables differ in size, the smaller one is repeated to the size of the larger, which sends every hash to
    the same node as before.
    """
    size = max(len(owners), len(table.owners))
    times = size // len(table.owners)
    new_owners = array("H", owners * (size // len(owners)))
    moves = bytearray(table.moves * times)
    for slot, before in enumerate(memoryview(table.owners * times).cast("H")):
        previous = before & ~MOVED
        if new_owners[slot] == previous:
            new_owners[slot] = before  # It keeps its flag.
            continue
        if before == NO_NODE:  # No node has served it, so it has no connections.
            continue
        if not before & MOVED:
            _MOVE.pack_into(moves, slot * _MOVE.size, now, now, previous)
        else:
            # During the learning time, connections that are not pinned belong to the owner that the slot had when that
            # time began. So that owner stays recorded until the learning time is over.
            since, began, _ = _move(moves, slot)
            if previous != NO_NODE and age(began, now) >= learning:
                _MOVE.pack_into(moves, slot * _MOVE.size, since, now, previous)
        new_owners[slot] |= MOVED
    return FlaggedSlotTable(new_owners.tobytes(), bytes(moves))


def without_flags(table: FlaggedSlotTable, slots: Iterable[int]) -> FlaggedSlotTable:
    """Return the table without the flags of these slots."""
    owners, moves = array("H", table.owners), bytearray(table.moves)
    for slot in slots:
        owners[slot] &= ~MOVED
        _MOVE.pack_into(moves, slot * _MOVE.size, 0, 0, 0)
    return FlaggedSlotTable(owners.tobytes(), bytes(moves))


def with_flags(table: FlaggedSlotTable, slots: Mapping[int, int], began: int) -> FlaggedSlotTable:
    """Return the table with these slots flagged, each since the given time.

    `began` is recorded as the start of their learning time. It must be so long ago that this time is over.
    """
    owners, moves = array("H", table.owners), bytearray(table.moves)
    for slot, since in slots.items():
        _MOVE.pack_into(
            moves, slot * _MOVE.size, since % JIFFIES_MODULUS, began % JIFFIES_MODULUS, owners[slot] & ~MOVED
        )
        owners[slot] |= MOVED
    return FlaggedSlotTable(owners.tobytes(), bytes(moves))


def with_flag_time(table: FlaggedSlotTable, slots: Iterable[int], since: int) -> FlaggedSlotTable:
    """Return the table as if these slots had been flagged at that time. Connections last seen before then no longer
    count.
    """
    moves = bytearray(table.moves)
    for slot in slots:
        _, began, previous = _move(moves, slot)
        _MOVE.pack_into(moves, slot * _MOVE.size, since % JIFFIES_MODULUS, began, previous)
    return FlaggedSlotTable(table.owners, bytes(moves))


def with_learning_restarted(table: FlaggedSlotTable, moved_since: int, now: int) -> FlaggedSlotTable:
    """Return the table in which the learning time begins now for all slots that have moved since that time."""
    moves = bytearray(table.moves)
    for slot in table.moved:
        since, began, previous = _move(moves, slot)
        if age(began, now) <= age(moved_since, now):
            _MOVE.pack_into(moves, slot * _MOVE.size, since, now, previous)
    return FlaggedSlotTable(table.owners, bytes(moves))


def with_learning_ended(table: FlaggedSlotTable, slots: Iterable[int], began: int) -> FlaggedSlotTable:
    """Return the table in which the learning time of these slots began so long ago that it is over."""
    moves = bytearray(table.moves)
    for slot in slots:
        since, _, previous = _move(moves, slot)
        _MOVE.pack_into(moves, slot * _MOVE.size, since, began % JIFFIES_MODULUS, previous)
    return FlaggedSlotTable(table.owners, bytes(moves))


def _move(moves: bytes | bytearray, slot: int) -> tuple[int, int, int]:
    """Return the fields of a slot's `struct move`."""
    since, began, previous = _MOVE.unpack_from(moves, slot * _MOVE.size)
    return since, began, previous
