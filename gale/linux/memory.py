"""Keeps this process small: it returns unused memory to the kernel, and stores large buffers that are mostly empty."""

import ctypes
import mmap
from contextlib import suppress
from typing import TypeAlias

Memory: TypeAlias = bytes | bytearray | memoryview | mmap.mmap

_COMPARED_AT_ONCE = 32 * 1024
_M_ARENA_MAX = -8  # malloc.h


def sparse_buffer(size: int) -> mmap.mmap:
    """Return a buffer of zeroes in which only the pages that have been written take memory."""
    buffer = mmap.mmap(-1, size, mmap.MAP_PRIVATE)
    with suppress(OSError):  # A kernel without transparent huge pages refuses this, and does not need it.
        buffer.madvise(mmap.MADV_NOHUGEPAGE)
    return buffer


def copy_changes(source: Memory, target: memoryview | mmap.mmap) -> None:
    """Make `target` equal to `source`, which has the same size. Pages that are equal already are not written."""
    for start in range(0, len(source), mmap.PAGESIZE):
        page = slice(start, start + mmap.PAGESIZE)
        if (content := bytes(source[page])) != bytes(target[page]):
            target[page] = content


def are_equal(first: Memory, second: Memory) -> bool:
    """Compare two buffers of the same size, without making a copy of either as a whole."""
    parts = (slice(start, start + _COMPARED_AT_ONCE) for start in range(0, len(first), _COMPARED_AT_ONCE))
    return all(bytes(first[part]) == bytes(second[part]) for part in parts)


def use_one_heap() -> None:
    """Make all threads that start from now on share the main C heap.

    glibc gives threads heaps of their own, at whose ends `release_free_memory` cannot release anything. A thread that
    has loaded BPF programs would keep megabytes there.
    """
    if set_option := getattr(ctypes.CDLL(None), "mallopt", None):
        set_option(_M_ARENA_MAX, 1)


def release_free_memory() -> None:
    """Release the free pages of the C heap. glibc keeps them otherwise, and other C libraries lack the call."""
    if trim := getattr(ctypes.CDLL(None), "malloc_trim", None):
        trim(0)
