"""The slot table of a service (l2, l3), with flags for slots that have moved to another node.

In a flagged slot the packet path looks for connections that must stay on the earlier owner (bpf/pinned_connections.h).
Owners are
equal on all load balancers; flags are not, because they depend on the flows that each one has seen.
"""

import struct
import sys
from array import array
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cache, cached_property

from gale.core.view import NO_NODE

MOVED = 0x8000
"""The flag in the owner's two bytes (bpf/abi.h)."""

_MOVE = struct.Struct("=IIHxx")
"""struct move of bpf/abi.h: since when the slot is flagged, when it last began to learn, its owner until then."""
_OWNER = 2  # bytes
JIFFIES = 1 << 32
"""Time stamps are jiffies modulo this."""
_zeroes = cache(bytes)


@dataclass(frozen=True)
class MovedSlots:
    """The slot table of one service."""

    owners: bytes
    """Two bytes for each slot: the owner's number, and MOVED."""
    moves: bytes
    """A struct move for each slot, all zeroes where the slot is not flagged."""

    @staticmethod
    def of_bytes(table: bytes) -> "MovedSlots":
        """A value of the map `slot_tables`, which versions up to 0.3 have."""
        owners = len(table) * _OWNER // (_OWNER + _MOVE.size)
        return MovedSlots(table[:owners], table[owners:])

    @staticmethod
    def of(owners: bytes) -> "MovedSlots":
        """A table in which no slot has moved."""
        return MovedSlots(owners, _zeroes(len(owners) // _OWNER * _MOVE.size))

    @property
    def slots(self) -> int:
        return len(self.owners) // _OWNER

    @cached_property
    def has_moved(self) -> bool:
        """Whether a slot is flagged: the flag is the highest bit of an owner."""
        return not self.owners[sys.byteorder == "little" :: _OWNER].isascii()

    @cached_property
    def moved(self) -> frozenset[int]:
        """The flagged slots."""
        if not self.has_moved:
            return frozenset()
        return frozenset(slot for slot, owner in enumerate(memoryview(self.owners).cast("H")) if owner & MOVED)

    def owner(self, slot: int) -> int:
        return memoryview(self.owners).cast("H")[slot] & ~MOVED

    def learned(self, now: int, learning: int) -> Iterator[tuple[int, int]]:
        """Flagged slots whose learning time is over, and when it began. `learning`: its length in jiffies."""
        for slot in self.moved:
            _, began, _ = _move(self.moves, slot)
            if age(began, now) >= learning:
                yield slot, began

    def flagged_for(self, slot: int, now: int) -> int:
        """Jiffies since a slot was flagged."""
        since, _, _ = _move(self.moves, slot)
        return age(since, now)

    def lost_by(self, node: int) -> list[int]:
        return [slot for slot in self.moved if _move(self.moves, slot)[2] == node]

    def last_loss_age(self, node: int, now: int) -> int | None:
        """Jiffies since the node last lost a slot; None if it lost none of the flagged ones."""
        return min((age(began, now) for began in self._lost.get(node, ())), default=None)

    @cached_property
    def _lost(self) -> Mapping[int, set[int]]:
        """Node -> when it lost flagged slots."""
        lost: dict[int, set[int]] = {}
        for slot in self.moved:
            _, began, previous = _move(self.moves, slot)
            lost.setdefault(previous, set()).add(began)
        return lost


def moved(table: MovedSlots, owners: bytes, now: int, learning: int) -> MovedSlots:
    """The table after its slots were given to these owners: slots with another owner than before are flagged.

    The smaller of the two is repeated to the size of the larger, which sends every hash to the same node.
    """
    size = max(len(owners), len(table.owners))
    times = size // len(table.owners)
    new_owners, moves = array("H", owners * (size // len(owners))), bytearray(table.moves * times)
    for slot, before in enumerate(memoryview(table.owners * times).cast("H")):
        previous = before & ~MOVED
        if new_owners[slot] == previous:
            new_owners[slot] = before  # with its flag
            continue
        if before == NO_NODE:  # nobody has served it, so it has no connections
            continue
        if not before & MOVED:
            _MOVE.pack_into(moves, slot * _MOVE.size, now, now, previous)
        else:
            # While a slot learns, connections without an entry belong to the owner that it had when it began to. So
            # that owner stays noted until the learning time is over.
            since, began, _ = _move(moves, slot)
            if previous != NO_NODE and age(began, now) >= learning:
                _MOVE.pack_into(moves, slot * _MOVE.size, since, now, previous)
        new_owners[slot] |= MOVED
    return MovedSlots(new_owners.tobytes(), bytes(moves))


def settled(table: MovedSlots, slots: Iterable[int]) -> MovedSlots:
    """The table without the flags of these slots."""
    owners, moves = array("H", table.owners), bytearray(table.moves)
    for slot in slots:
        owners[slot] &= ~MOVED
        _MOVE.pack_into(moves, slot * _MOVE.size, 0, 0, 0)
    return MovedSlots(owners.tobytes(), bytes(moves))


def flagged(table: MovedSlots, slots: Mapping[int, int], began: int) -> MovedSlots:
    """The table with flags for these slots, each since the given time. `began`: so long ago that none learns."""
    owners, moves = array("H", table.owners), bytearray(table.moves)
    for slot, since in slots.items():
        _MOVE.pack_into(moves, slot * _MOVE.size, since % JIFFIES, began % JIFFIES, owners[slot] & ~MOVED)
        owners[slot] |= MOVED
    return MovedSlots(owners.tobytes(), bytes(moves))


def renewed(table: MovedSlots, slots: Iterable[int], since: int) -> MovedSlots:
    """The table as if these slots had been flagged at that time. Entries from before then no longer count."""
    moves = bytearray(table.moves)
    for slot in slots:
        _, began, previous = _move(moves, slot)
        _MOVE.pack_into(moves, slot * _MOVE.size, since % JIFFIES, began, previous)
    return MovedSlots(table.owners, bytes(moves))


def age(moment: int, now: int) -> int:
    """Jiffies between two stamps, also across a wrap."""
    return (now - moment) % JIFFIES


def _move(moves: bytes | bytearray, slot: int) -> tuple[int, int, int]:
    """The fields of the slot's struct move."""
    since, began, previous = _MOVE.unpack_from(moves, slot * _MOVE.size)
    return since, began, previous
