"""Tests the buffers whose empty pages take no memory."""

import ctypes
import mmap
import struct
from pathlib import Path

import pytest

from gale.linux.memory import are_equal, copy_changes, sparse_buffer

SIZE = 100 * mmap.PAGESIZE + 5
_EXCLUSIVE = 1 << 56  # This bit of /proc/PID/pagemap is not set for the kernel's shared page of zeroes.


def own_pages(buffer: mmap.mmap) -> int:
    first = ctypes.addressof(ctypes.c_char.from_buffer(buffer)) // mmap.PAGESIZE
    with Path("/proc/self/pagemap").open("rb", buffering=0) as pagemap:
        pagemap.seek(8 * first)
        entries = pagemap.read(8 * -(-len(buffer) // mmap.PAGESIZE))
    return sum(bool(entry & _EXCLUSIVE) for (entry,) in struct.iter_unpack("=Q", entries))


def test_only_pages_with_content_take_memory() -> None:
    content, buffer = bytearray(SIZE), sparse_buffer(SIZE)
    content[0] = content[-1] = 1
    copy_changes(content, buffer)
    assert buffer[:] == content
    assert own_pages(buffer) <= 2


@pytest.mark.parametrize("place", [0, mmap.PAGESIZE - 1, mmap.PAGESIZE, SIZE // 2, SIZE - 1])
def test_a_single_different_byte_is_found_and_overwritten(place: int) -> None:
    zeroes, buffer = bytes(SIZE), sparse_buffer(SIZE)
    buffer[place] = 1
    assert not are_equal(zeroes, buffer)
    copy_changes(zeroes, buffer)
    assert are_equal(zeroes, buffer)
