"""Reads and copies the state of spliced flows, whose handshake gale has answered itself (bpf/splice/splice.h).

The client and the node of such a flow count the node's bytes from different numbers. The table `splices` has the
difference, at the index of the flow's return path.
"""

from collections.abc import Mapping

from gale.dataplane.flows.entry_state import FLAGS_SHIFT, SPLICED, flags
from gale.linux.bpf.bpf_map import BpfMap

NOT_SPLICED, SPLICE_OPEN = 0, 3
"""These are values of `enum splice_state`."""
_SLICE_ENTRIES = 1 << 15


def has_splices(maps: Mapping[str, BpfMap]) -> bool:
    """Tell whether the programs with these maps can splice flows. Those of versions before 0.5.0 cannot."""
    return "splices" in maps and maps["splices"].max_entries > 1


def has_spliced_flows(returns: BpfMap) -> bool:
    """Tell whether a table of return paths has a spliced flow that its ends have not closed."""
    words = returns.mapped().column("word")
    wanted = SPLICED | flags()["used"] << FLAGS_SHIFT
    mask = wanted | flags()["ended"] << FLAGS_SHIFT
    slices = (words[begin : begin + _SLICE_ENTRIES].tolist() for begin in range(0, len(words), _SLICE_ENTRIES))
    return any(word & mask == wanted for part in slices if max(part) & SPLICED for word in part)


def as_client_sees(next_byte: int, word: int, index: int, splices: BpfMap) -> int:
    """Translate the number of a node's next byte for the client of the return path with this state word and index."""
    if word & SPLICED and index < splices.max_entries and (splice := splices[index]).state != NOT_SPLICED:
        return int(next_byte - splice.seq_delta if splice.state == SPLICE_OPEN else splice.cookie)
    return next_byte


class SpliceCopier:
    """A SpliceCopier moves the splices along with the return paths, when migration.py copies those to a new table."""

    def __init__(self, old: BpfMap, new: BpfMap) -> None:
        self._old, self._new = old.mapped(), new.mapped()
        self._states = self._old.column("state")
        self._unfinished: dict[int, bytes] = {}
        """These splices were copied before they were complete. The key is the old index."""

    def copy(self, word: int, old_index: int, new_index: int) -> None:
        """Copy the splice of the return path with this state word, if it has one."""
        self._unfinished.pop(old_index, None)
        if word & SPLICED:
            is_complete = self._states[old_index] == SPLICE_OPEN
            self._new.raw(new_index)[:] = splice = bytes(self._old.raw(old_index))
            if not is_complete:
                self._unfinished[old_index] = splice

    def catch_up(self, new_indexes: Mapping[int, int]) -> None:
        """Copy the splices again that were incomplete, unless the new programs have changed the copy.

        The old programs complete a splice without changing its return path. `new_indexes` has the new index for the old
        index of each return path that has been copied.
        """
        for old_index, copied in list(self._unfinished.items()):
            new_index = new_indexes.get(old_index)
            if new_index is not None and self._new.raw(new_index) == copied:
                self.copy(SPLICED, old_index, new_index)
