"""Moves the TCP sequence numbers of flows along with their return paths, when migration.py copies those.

At a floating address, a flow without its numbers delivers nothing until its client has answered a probe
(bpf/failover/tcp_proof.c).
"""

from array import array
from collections.abc import Mapping

from gale.linux.bpf.bpf_map import BpfMap

_BATCH_ENTRIES = 1 << 15


class SequenceCopier:
    """A SequenceCopier copies entries of the table `sequences`, which has the same indexes as `returns`."""

    def __init__(self, old: BpfMap, new: BpfMap) -> None:
        self._old, self._new = old, new
        self._written: dict[int, int] = {}
        """This has the value that was last written at each index of the new table."""

    def catch_up(self, new_indexes: Mapping[int, int]) -> None:
        """Copy the numbers that have changed since the last call, unless the new programs have stored later ones.

        `new_indexes` has the new index for the old index of each return path that has been copied.
        """
        if not new_indexes:
            return
        old, new = _values(self._old), _values(self._new)
        changed = {
            new_index: old[old_index]
            for old_index, new_index in new_indexes.items()
            if old[old_index] != new[new_index] == self._written.get(new_index, 0)
        }
        self._new.update_many(changed)
        self._written |= changed


def _values(table: BpfMap) -> "array[int]":
    """Return both numbers of each entry as one 64-bit value."""
    return array("Q", b"".join(values for _, values in table.batches(_BATCH_ENTRIES)))
