"""Room for slot tables of any size in two maps of fixed size (bpf/slots.c).

A table is a run of pages in `slot_owners`. Pages with moved slots have their notes in `slot_moves`. A changed table is
written to free pages, and one word in `active` then switches to it. So a packet never sees half a table.
"""

from collections import deque
from collections.abc import Mapping

from gale.dataplane.slot_moves import MovedSlots
from gale.errors import DataplaneError
from gale.linux.bpf.bpf_map import BpfMap

PAGE = 256  # slots
QUARANTINED = 32
"""So many freed tables stay as they are, for packets that are reading them."""
_OWNERS, _MOVES = 2 * PAGE, 12 * PAGE  # bytes
_NO_MOVES = bytes(_MOVES)


class SlotPages:
    """A table's place is its word in `active`: the first page in the upper half, and the last slot in the lower."""

    def __init__(self, maps: Mapping[str, BpfMap]) -> None:
        self._owners, self._moves = maps["slot_owners"], maps["slot_moves"]
        self._taken = bytearray(self._owners.max_entries)
        self._taken[0] = 1  # it stays without owners, for services without a table
        self._quarantined = deque[int]()
        self._pages_with_moves = set[int]()  # pages in `slot_moves`

    def add(self, table: MovedSlots) -> int:
        """Write a table, and return its place. Raises DataplaneError."""
        count = -(-table.slots // PAGE)
        first = self._taken.find(bytes(count))
        if first < 0:
            raise DataplaneError(f"no room for another table of {table.slots} slots: remove services")
        location = first << 16 | table.slots - 1
        self.write(location, table)
        self._taken[first : first + count] = b"\1" * count
        return location

    def free(self, location: int) -> None:
        self._quarantined.append(location)
        for page in _pages(self._quarantined.popleft()) if len(self._quarantined) > QUARANTINED else ():
            self._taken[page] = 0
            if page in self._pages_with_moves:
                self._pages_with_moves.remove(page)
                self._moves.delete(page)

    def write(self, location: int, table: MovedSlots) -> None:
        if table.has_moved:
            moves = {
                page: notes
                for page, notes in _cut(location, table.moves, _MOVES).items()
                if notes != _NO_MOVES or page in self._pages_with_moves
            }
            self._pages_with_moves.update(moves)
            self._moves.update_many(moves)
        self._owners.update_many(_cut(location, table.owners, _OWNERS))

    def read(self, location: int) -> MovedSlots:
        pages, slots = _pages(location), (location & 0xFFFF) + 1
        table = MovedSlots.of(self._owners.read(pages.start, len(pages))[: 2 * slots])
        if not table.has_moved:
            return table
        return MovedSlots(
            table.owners, b"".join(self._moves.lookup(page) or _NO_MOVES for page in pages)[: len(table.moves)]
        )


def _pages(location: int) -> range:
    return range(location >> 16, (location >> 16) + (location & 0xFFFF) // PAGE + 1)


def _cut(location: int, content: bytes, size: int) -> dict[int, bytes]:
    return {page: content[at * size : (at + 1) * size].ljust(size, b"\0") for at, page in enumerate(_pages(location))}
