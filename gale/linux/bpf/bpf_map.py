"""Reads and writes the entries of a BPF map, either one at a time or all of them in a few system calls.

Keys and values are bytes, numbers or ctypes objects (`Key` and `Leaf`). In a per-CPU map, a value consists of one copy
for each possible processor, and each copy is rounded up to eight bytes.
"""

import ctypes
import errno
import mmap
import os
import struct
import sys
import weakref
from collections.abc import Iterable, Iterator, Mapping
from functools import cache, cached_property
from pathlib import Path
from typing import Any

from gale.errors import DataplaneError
from gale.linux.bpf.c_types import ARRAY, DEVMAP, PERCPU_ARRAY, Layout
from gale.linux.bpf.struct_array import StructArray
from gale.linux.bpf.syscall import (
    MAP_DELETE_ELEM,
    MAP_GET_NEXT_KEY,
    MAP_LOOKUP_AND_DELETE_BATCH,
    MAP_LOOKUP_BATCH,
    MAP_LOOKUP_ELEM,
    MAP_UPDATE_BATCH,
    MAP_UPDATE_ELEM,
    bpf,
    buffer_type,
    map_info,
    try_bpf,
)
from gale.linux.memory import sparse_buffer

_ELEMENT = struct.Struct("=I4x3Q")
"""This is the part of union bpf_attr for one entry: map_fd, key, value and flags."""
_BATCH = struct.Struct("=4Q2I2Q")
"""This is the part for a batch: in_batch, out_batch, keys, values, count, map_fd, elem_flags and flags."""
_WORD = 8
_BATCH_BYTES = 4 << 20
_BATCH_ENTRIES = 1 << 16
_CLOSED = 0x7FFFFFFF  # No descriptor has this number.


class BpfMap:
    """A BpfMap owns the file descriptor of one map. Its methods raise DataplaneError when the kernel refuses."""

    def __init__(self, descriptor: int, layout: Layout) -> None:
        self.fd = descriptor
        self.layout = layout
        self.name = layout.name
        self.key_size = layout.key_size
        self.max_entries = layout.max_entries
        self.is_array = layout.kind in (ARRAY, PERCPU_ARRAY, DEVMAP)
        self.copies = possible_cpus() if layout.kind == PERCPU_ARRAY else 1
        self.stride = _round_up(layout.value_size)
        """This is the distance in bytes between values in an array, and between the copies of a per-CPU value."""
        self.value_size = self.stride * self.copies if self.copies > 1 else layout.value_size
        self._fields: dict[str, memoryview] = {}
        self._close = weakref.finalize(self, _close, descriptor, self._fields)

    def close(self) -> None:
        """Close the descriptor. Later calls fail, and cannot reach another map that gets its number."""
        self._close()
        self.fd = _CLOSED

    @cached_property
    def id(self) -> int:
        """Return the number by which the kernel knows this map."""
        return map_info(self.fd).id

    @property
    def Key(self) -> Any:
        return self.layout.Key

    @property
    def Leaf(self) -> Any:
        return self.layout.Leaf

    def __len__(self) -> int:
        """Return the number of entries. An array always has all of them, other maps only those that were written."""
        return self.max_entries if self.is_array else len(self.items())

    def lookup(self, key: object) -> bytes | None:
        """Return the raw value of an entry, or None if there is no such entry."""
        raw_key = self._key(key)
        value = buffer_type(self.value_size)()
        try:
            bpf(MAP_LOOKUP_ELEM, self._element(raw_key, value))
        except FileNotFoundError:
            return None
        except OSError as error:
            raise self._refused(key, error) from error
        return bytes(value)

    def update(self, key: object, value: object) -> None:
        """Write a whole entry. The value may be bytes, a ctypes object or a number."""
        raw_key, raw_value = self._key(key), self._value(value)
        try:
            bpf(MAP_UPDATE_ELEM, self._element(raw_key, raw_value))
        except OSError as error:
            raise self._refused(key, error) from error

    def delete(self, key: object) -> bool:
        """Delete an entry, and return whether it existed. Entries of an array cannot be deleted."""
        raw_key = self._key(key)
        try:
            bpf(MAP_DELETE_ELEM, self._element(raw_key, None))
        except FileNotFoundError:
            return False
        except OSError as error:
            raise self._refused(key, error) from error
        return True

    def __getitem__(self, key: object) -> Any:
        """Return a value as a `Leaf`, or as a list of them for a per-CPU map. Raises KeyError."""
        value = self.lookup(key)
        if value is None:
            raise KeyError(key)
        return self._leaf(value)

    def __setitem__(self, key: object, leaf: object) -> None:
        self.update(key, leaf)

    def items(self) -> list[tuple[bytes, bytes]]:
        """Return the raw key and value of every entry."""
        if self.layout.kind == DEVMAP:  # The kernel cannot read this kind of map in batches.
            keys = (index.to_bytes(self.key_size, sys.byteorder) for index in range(self.max_entries))
            return [(key, value) for key in keys if (value := self.lookup(key)) is not None]
        if not self.is_array and self._is_empty():  # This spares the large buffers of a batch.
            return []
        return [entry for keys, values in self._batches(0, None) for entry in self._pairs(keys, values)]

    def _is_empty(self) -> bool:
        first_key = buffer_type(self.key_size)()
        _, code, _ = try_bpf(MAP_GET_NEXT_KEY, struct.pack("=IIQQ", self.fd, 0, 0, ctypes.addressof(first_key)))
        return code == errno.ENOENT

    def entries(self) -> list[tuple[Any, Any]]:
        """Return every entry as a `Key` and a `Leaf`. The keys of an array are plain numbers."""
        has_numbers = self.key_size == 4 and self.is_array
        return [
            (int.from_bytes(key, sys.byteorder) if has_numbers else self.Key.from_buffer_copy(key), self._leaf(value))
            for key, value in self.items()
        ]

    def read(self, first: int = 0, count: int | None = None) -> bytes:
        """Return `count` values of an array from index `first` on, or all of them, as one block of bytes."""
        return b"".join(values for _, values in self._batches(first, count))

    def snapshot(self) -> mmap.mmap:
        """Return all values of an array, like `read`, but outside the heap, which would stay that much larger."""
        keys, values = (sparse_buffer(self.max_entries * size) for size in (self.key_size, self.value_size))
        position = ctypes.create_string_buffer(_WORD)
        pointers = (ctypes.addressof(ctypes.c_char.from_buffer(buffer)) for buffer in (position, keys, values))
        _, code, _ = try_bpf(MAP_LOOKUP_BATCH, _BATCH.pack(0, *pointers, self.max_entries, self.fd, 0, 0))
        if code not in (0, errno.ENOENT):
            raise self._refused("all", OSError(code, os.strerror(code)))
        return values

    def totals(self, numbers: Iterable[int] | None = None) -> dict[int, tuple[int, ...]]:
        """Return those of these entries that a per-CPU array has, or all, each summed over the processors."""
        wanted = range(self.max_entries) if numbers is None else sorted(n for n in numbers if n < self.max_entries)
        if not wanted:
            return {}
        first, last = wanted[0], wanted[-1]
        values = StructArray(self.read(first, last - first + 1), self.Leaf)
        columns = [values.column(name) for name, *_ in getattr(self.Leaf, "_fields_", [("",)])]
        # The copies of one entry are adjacent.
        entries = [slice((number - first) * self.copies, (number - first + 1) * self.copies) for number in wanted]
        sums = [[sum(column[entry]) for entry in entries] for column in columns]
        return dict(zip(wanted, zip(*sums, strict=True), strict=True))

    def update_many(self, entries: Mapping[Any, object]) -> None:
        """Write many entries in few system calls. If it raises DataplaneError, some may have been written."""
        keys = [self._key(key).raw for key in entries]
        values = [self._value(value).raw for value in entries.values()]
        self._update_all(keys, values)

    def _update_all(self, keys: list[bytes], values: list[bytes]) -> None:
        batch_size = self._batch_size()
        for first in range(0, len(keys), batch_size):
            part = keys[first : first + batch_size]
            key_buffer = ctypes.create_string_buffer(b"".join(part), len(part) * self.key_size)
            value_buffer = ctypes.create_string_buffer(
                b"".join(values[first : first + batch_size]), len(part) * self.value_size
            )
            pointers = ctypes.addressof(key_buffer), ctypes.addressof(value_buffer)
            try:
                bpf(MAP_UPDATE_BATCH, _BATCH.pack(0, 0, *pointers, len(part), self.fd, 0, 0))
            except OSError as error:
                raise self._refused(f"{first} and following", error) from error

    def clear(self) -> None:
        """Delete all entries. In an array, they are filled with zeroes instead."""
        if self.is_array and self.layout.kind != DEVMAP:
            keys = [index.to_bytes(self.key_size, sys.byteorder) for index in range(self.max_entries)]
            self._update_all(keys, [bytes(self.value_size)] * self.max_entries)
        else:
            for key, _ in self.items():
                self.delete(key)

    def _map_pages(self, offset: int, size: int) -> mmap.mmap:
        try:
            return mmap.mmap(self.fd, size + -size % mmap.PAGESIZE, mmap.MAP_SHARED, offset=offset)
        except OSError as error:
            raise DataplaneError(f"map {self.name}: its memory cannot be mapped: {error.strerror}") from error

    def mmap(self, first: int = 0, count: int | None = None) -> mmap.mmap:
        """Map `count` values of an array into memory, from index `first` on. The array must have BPF_F_MMAPABLE.

        The value at `first` must begin at a page boundary. The end is rounded up to a whole page.
        """
        values = self.max_entries if count is None else count
        return self._map_pages(first * self.stride, values * self.stride)

    def mapped(self, first: int = 0, count: int | None = None) -> StructArray:
        """Return a live view of a mappable array, in which the packet path's writes show at once."""
        count = self.max_entries if count is None else count
        return StructArray(memoryview(self.mmap(first, count))[: count * self.stride], self.Leaf)

    def field(self, name: str) -> memoryview:
        """Return a live view of the bytes of one field in the first value of a mappable array.

        Only the field's own pages are mapped, because the kernel sets up every page of a mapping at once. Small
        fields stay mapped until `close`. Do not store the view, because it would keep the whole map in the kernel.
        """
        if name in self._fields:
            return self._fields[name]
        field = getattr(self.Leaf, name)
        start = field.offset % mmap.PAGESIZE
        view = memoryview(self._map_pages(field.offset - start, start + field.size))[start : start + field.size]
        if field.size <= mmap.PAGESIZE:
            self._fields[name] = view
        return view

    def batches(self, most: int, delete: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Yield the keys and values of all entries, at most `most` at a time. Each batch takes one system call.

        With `delete`, the same call removes those entries from a hash map.
        """
        yield from self._batches(0, None, most, MAP_LOOKUP_AND_DELETE_BATCH if delete else MAP_LOOKUP_BATCH)

    def _batches(
        self, first: int, count: int | None, most: int | None = None, command: int = MAP_LOOKUP_BATCH
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield blocks of keys and of values. `first` is only meaningful for arrays."""
        left = self.max_entries if count is None else count
        most = min(left, most or self._batch_size())
        keys = buffer_type(most * self.key_size)()
        values = buffer_type(most * self.value_size)()
        # The kernel continues after the entry that `position` names, and updates it. Without one, it starts at the
        # beginning.
        last_key = (first - 1).to_bytes(self.key_size, sys.byteorder) if first else b""
        position = buffer_type(max(self.key_size, _WORD))()
        position.raw = last_key
        out_position = ctypes.addressof(position)
        in_position = out_position if first else 0
        pointers = ctypes.addressof(keys), ctypes.addressof(values)
        while True:
            # A hash map returns whole buckets, and refuses a request that is smaller than the next one.
            wanted = min(most, left) if self.is_array else most
            request = _BATCH.pack(in_position, out_position, *pointers, wanted, self.fd, 0, 0)
            _, code, answer = try_bpf(command, request)
            if code not in (0, errno.ENOENT):
                raise self._refused("all", OSError(code, os.strerror(code)))
            count_read = _BATCH.unpack_from(answer)[4]
            yield keys[: count_read * self.key_size], values[: count_read * self.value_size]
            left -= count_read
            if code or left <= 0:  # ENOENT means that this batch held the last entry.
                return
            in_position = out_position

    def _batch_size(self) -> int:
        return max(1, min(self.max_entries, _BATCH_ENTRIES, _BATCH_BYTES // self.value_size))

    def _pairs(self, keys: bytes, values: bytes) -> Iterator[tuple[bytes, bytes]]:
        for index in range(len(keys) // self.key_size):
            yield (
                keys[index * self.key_size : (index + 1) * self.key_size],
                values[index * self.value_size : (index + 1) * self.value_size],
            )

    def _leaf(self, value: bytes) -> Any:
        leaves = [self.Leaf.from_buffer_copy(value, self.stride * copy) for copy in range(self.copies)]
        return leaves if self.copies > 1 else leaves[0]

    def _element(self, key: Any, value: Any) -> bytes:
        return _ELEMENT.pack(self.fd, ctypes.addressof(key), ctypes.addressof(value) if value is not None else 0, 0)

    def _key(self, key: object) -> Any:
        return self._buffer(key, self.key_size, "key")

    def _value(self, value: object) -> Any:
        return self._buffer(value, self.value_size, "value")

    def _buffer(self, content: Any, size: int, what: str) -> Any:
        raw = content.to_bytes(size, sys.byteorder) if isinstance(content, int) else bytes(content)
        if len(raw) != size:
            raise DataplaneError(f"map {self.name}: {what} of {len(raw)} bytes instead of {size}")
        return buffer_type(size).from_buffer_copy(raw)

    def _refused(self, key: object, error: OSError) -> DataplaneError:
        return DataplaneError(f"map {self.name}, entry {key}: {error.strerror}")


def _close(descriptor: int, views: dict[str, memoryview]) -> None:
    views.clear()
    os.close(descriptor)


def _round_up(size: int) -> int:
    return -(-size // _WORD) * _WORD


@cache
def possible_cpus() -> int:
    """Return how many copies the kernel keeps of each per-CPU value. The file holds a list such as "0-3"."""
    return int(Path("/sys/devices/system/cpu/possible").read_text().replace(",", "-").split("-")[-1]) + 1
