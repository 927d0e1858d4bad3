"""Allocates space for slot tables of any size in maps of fixed size (bpf/lookup/slots.c).

A table is a run of pages in the array `slot_owners`. The page numbers continue in the hash map `more_owners`, where
only pages in use take memory. A page with moved slots also has their records in `slot_moves`.

A changed table is written to free pages, and one word in `active` then switches to it, so a packet never sees half a
table. The round of a service with round robin is in `rounds` under the same page numbers, so it changes with the table.
"""

import sys
from collections import deque
from collections.abc import Iterable, Iterator, Mapping

from gale.dataplane.balancing.slot_moves import FlaggedSlotTable
from gale.errors import DataplaneError
from gale.linux.bpf.bpf_map import BpfMap

PAGE = 256  # slots
QUARANTINED = 32
"""The pages of this many freed tables are not reused yet, because packets may still be reading them."""
_OWNERS, _MOVES = 2 * PAGE, 12 * PAGE  # These are the bytes of a page in each of the two maps.
_NO_OWNERS, _NO_MOVES = bytes(_OWNERS), bytes(_MOVES)


class SlotPages:
    """SlotPages knows which pages are in use, and reads and writes whole tables.

    The location of a table is the word that goes into `active`. Its upper half is the first page, and its lower half is
    the last slot.
    """

    def __init__(self, maps: Mapping[str, BpfMap]) -> None:
        self._owners, self._moves = maps["slot_owners"], maps["slot_moves"]
        self._maps = maps  # Those of an older version have neither `rounds` nor `more_owners`.
        self._array_pages = self._owners.max_entries
        hashed_pages = maps["more_owners"].max_entries if "more_owners" in maps else 0
        self._has_hashed_pages = hashed_pages > 1  # A map that is not needed has one entry.
        self._taken = bytearray(self._array_pages + (hashed_pages if self._has_hashed_pages else 0))
        self._taken[0] = 1  # The first page never has owners. Services without a table point to it.
        self._quarantined = deque[int]()
        self._pages_with_moves = set[int]()  # pages in `slot_moves`
        self._pages_with_rounds = set[int]()  # pages in `rounds`

    def add(self, table: FlaggedSlotTable, turns: bytes = b"") -> int:
        """Write a table and its round to free pages, and return its location. Raises DataplaneError."""
        count = -(-table.slots // PAGE)
        first = self._taken.find(bytes(count))
        if first < 0:
            raise DataplaneError(
                f"the maps have no space for another table of {table.slots} slots: remove some services"
            )
        location = first << 16 | table.slots - 1
        self.write(location, table)
        for page in self._pages_with_rounds.intersection(_pages(location)):  # These are left from earlier tables.
            self._maps["rounds"].delete(page)
            self._pages_with_rounds.remove(page)
        if turns:
            self.write_round(location, turns)
        self._taken[first : first + count] = b"\1" * count
        return location

    def free(self, location: int) -> None:
        """Put a table into quarantine, and free the pages of the one that has been there the longest."""
        self._quarantined.append(location)
        if len(self._quarantined) <= QUARANTINED:
            return
        for page in _pages(self._quarantined.popleft()):
            self._taken[page] = 0
            if page >= self._array_pages:
                self._maps["more_owners"].delete(page)
            if page in self._pages_with_moves:
                self._pages_with_moves.remove(page)
                self._moves.delete(page)

    def write(self, location: int, table: FlaggedSlotTable) -> None:
        """Write a table to its location. The records of moves come first, because a flag makes packets read them."""
        if table.has_moved:
            moves = {
                page: records
                for page, records in _cut(location, table.moves, _MOVES).items()
                if records != _NO_MOVES or page in self._pages_with_moves
            }
            self._pages_with_moves.update(moves)
            self._moves.update_many(moves)
        owners = _cut(location, table.owners, _OWNERS)
        if hashed := {page: owners.pop(page) for page in _pages(location) if page >= self._array_pages}:
            self._maps["more_owners"].update_many(hashed)
        self._owners.update_many(owners)

    def write_round(self, location: int, turns: bytes) -> None:
        """Write the round of the table at a location. It must not be longer than the table."""
        pages = _round_pages(location, turns)
        self._pages_with_rounds.update(pages)
        self._maps["rounds"].update_many(pages)

    def has_round(self, location: int, turns: bytes) -> bool:
        """Return whether the kernel has this round for the table at a location."""
        return all(self._maps["rounds"].lookup(page) == value for page, value in _round_pages(location, turns).items())

    def read(self, location: int) -> FlaggedSlotTable:
        return next(self.read_many([location]))

    def read_many(self, locations: Iterable[int]) -> Iterator[FlaggedSlotTable]:
        """Yield the tables at these locations. The hash map is read once, because a lookup for each page is slow."""
        entries = self._maps["more_owners"].items() if self._has_hashed_pages else ()
        hashed = {int.from_bytes(key, sys.byteorder): owners for key, owners in entries}
        return (self._read(location, hashed) for location in locations)

    def _read(self, location: int, hashed: Mapping[int, bytes]) -> FlaggedSlotTable:
        pages, slots = _pages(location), (location & 0xFFFF) + 1
        in_array = range(pages.start, min(pages.stop, self._array_pages))
        owners = self._owners.read(in_array.start, len(in_array)) if in_array else b""
        owners += b"".join(hashed.get(page, _NO_OWNERS) for page in pages[len(in_array) :])
        table = FlaggedSlotTable.of(owners[: 2 * slots])
        if not table.has_moved:
            return table
        moves = b"".join(self._moves.lookup(page) or _NO_MOVES for page in pages)
        return FlaggedSlotTable(table.owners, moves[: len(table.moves)])


def _pages(location: int) -> range:
    return range(location >> 16, (location >> 16) + (location & 0xFFFF) // PAGE + 1)


def _cut(location: int, content: bytes, size: int) -> dict[int, bytes]:
    """Split the content of a table into its pages of `size` bytes, and pad the last one."""
    return {
        page: content[index * size : (index + 1) * size].ljust(size, b"\0")
        for index, page in enumerate(_pages(location))
    }


def _round_pages(location: int, turns: bytes) -> dict[int, bytes]:
    """Split a round into values of `struct round_page`, by page."""
    length = (len(turns) // 2).to_bytes(4, sys.byteorder)
    return {
        page: length + turns[start : start + _OWNERS].ljust(_OWNERS, b"\0")
        for page, start in zip(_pages(location), range(0, len(turns), _OWNERS), strict=False)
    }
