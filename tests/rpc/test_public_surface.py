"""Tests that everything which the last release offered to scripts and other programs is still there, with its type."""

import lzma
from pathlib import Path

from tests.rpc.surface import surface

RELEASED = Path(__file__).parents[1] / "unit/samples/surface-10c1a33e.txt.xz"
"""This is what surface.py prints with the source of that release. Never edit it; add a file for the next release."""


async def test_nothing_that_was_released_is_removed_or_has_changed_its_type(tmp_path: Path) -> None:
    released = set(lzma.decompress(RELEASED.read_bytes()).decode().splitlines())
    assert sorted(released - await surface(tmp_path)) == []
