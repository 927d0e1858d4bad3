"""Keeps a copy of everything that gale writes to a BPF array, so that changes by others can be found and repaired."""

from typing import Any

from gale.linux.bpf.bpf_map import BpfMap
from gale.linux.bpf.c_types import fields
from gale.linux.bpf.struct_array import StructArray
from gale.linux.memory import are_equal, copy_changes, sparse_buffer

_REPORTED_ENTRIES_MAX = 20
_REPORTED_BYTES_MAX = 20


class MirroredArray:
    """A MirroredArray is a BPF array together with a copy of what its entries should be. Both start as zeroes."""

    def __init__(self, table: BpfMap) -> None:
        self._table = table
        self.expected = StructArray(sparse_buffer(table.value_size * table.max_entries), table.Leaf)

    def write(self, index: int, value: Any) -> None:
        """Write one entry to the kernel and to the copy. If it raises DataplaneError, neither has changed."""
        self._table.update(index, value)
        self.remember(index, value)

    def remember(self, index: int, value: Any) -> None:
        """Write one entry to the copy only, because the caller has changed the kernel's through a mapping."""
        copy_changes(bytes(value), self.expected.raw(index))

    def repair(self) -> list[str]:
        """Restore every entry that differs from the copy, and return lines that describe the differences."""
        name, content = self._table.name, self._table.snapshot()
        if are_equal(content, self.expected.memory):
            return []
        present = StructArray(content, self._table.Leaf)
        lines = []
        for index in range(len(self.expected)):
            actual, expected = bytes(present.raw(index)), bytes(self.expected.raw(index))
            if actual != expected:
                lines.append(f"map {name}, entry {index}: {self._describe_difference(actual, expected)}")
                self._table.update(index, expected)
        more = len(lines) - _REPORTED_ENTRIES_MAX
        if more > 0:
            lines[_REPORTED_ENTRIES_MAX:] = [f"map {name}: and {more} more entries"]
        return lines

    def _describe_difference(self, actual: bytes, expected: bytes) -> str:
        """List the fields that differ, by their names in the map's C type."""
        leaf = self._table.Leaf
        layout = fields(leaf) if hasattr(leaf, "_fields_") else {"": (0, self._table.value_size)}
        differences = []
        for name, (start, size) in layout.items():
            found, wanted = actual[start : start + size], expected[start : start + size]
            if found != wanted:
                differences.append(f"{name} {describe_value(found)} instead of {describe_value(wanted)}".lstrip())
        return ", ".join(differences)


def describe_value(value: bytes | None) -> str:
    """Return a short text for a value of a map, to be used in a log line."""
    if value is None or not any(value):
        return "nothing"
    return value.hex() if len(value) <= _REPORTED_BYTES_MAX else f"something in {len(value)} bytes"
