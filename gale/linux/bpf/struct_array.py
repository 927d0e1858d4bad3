"""Reads an array of C structs in memory, such as the values of a BPF array map, whether mapped or copied.

Tables have millions of entries. A caller therefore reads the one field that it needs as a column, and only creates
Python objects for the entries that it wants.
"""

import ctypes
import sys
from collections.abc import Collection
from itertools import compress, count
from typing import Any

_FORMATS = {1: "B", 2: "H", 4: "I", 8: "Q"}
"""These are the formats for memoryview.cast of unsigned numbers, by their size in bytes."""


class StructArray:
    """A StructArray views memory as consecutive structs of the ctypes class `leaf`, without copying it."""

    def __init__(self, memory: Any, leaf: Any) -> None:
        self.memory = memoryview(memory).cast("B")
        self.leaf = leaf
        self.size = ctypes.sizeof(leaf)

    def __len__(self) -> int:
        return len(self.memory) // self.size

    def column(self, name: str = "") -> memoryview:
        """Return one field of every struct as unsigned numbers. Leave out the name for an array of plain numbers.

        Raises ValueError if the field is not an aligned number of 1, 2, 4 or 8 bytes.
        """
        field = getattr(self.leaf, name) if name else None
        offset, size = (field.offset, field.size) if field else (0, self.size)
        if size not in _FORMATS or offset % size or self.size % size:
            raise ValueError(f"{self.leaf.__name__}.{name}: {size} bytes at offset {offset} are not an aligned number")
        return self.memory.cast(_FORMATS[size])[offset // size :: self.size // size]  # type: ignore[call-overload, no-any-return]

    def find(self, name: str, wanted: Collection[int]) -> list[int]:
        """Return the indexes of the structs whose field has one of these values.

        Candidates are first selected by their lowest byte, which bytes.translate does at the speed of C.
        """
        column = self.column(name)
        lowest = bytearray(256)
        for value in wanted:
            lowest[value & 0xFF] = 1
        offset = getattr(self.leaf, name).offset + (column.itemsize - 1 if sys.byteorder == "big" else 0)
        sifted = bytes(self.memory)[offset :: self.size].translate(lowest)
        return [index for index in compress(count(), sifted) if column[index] in wanted] if 1 in sifted else []

    def entry(self, index: int) -> Any:
        """Return a copy of one struct, as a `leaf`."""
        return self.leaf.from_buffer_copy(self.memory, index * self.size)

    def raw(self, index: int) -> memoryview:
        """Return the memory of one struct."""
        return self.memory[index * self.size : (index + 1) * self.size]
