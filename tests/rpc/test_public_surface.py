"""Tests that everything which releases have offered to scripts and other programs is still there, with its type."""

import lzma
from pathlib import Path

from tests.rpc.surface import surface

RELEASED = [
    Path(__file__).parents[1] / f"unit/samples/surface-{commit}.txt.xz"
    for commit in ("10c1a33e", "9263665f", "17ebf789", "cd809454", "7003174a")
]
"""This is what surface.py prints with the source of each release. Never edit one; add a file for the next release."""


async def test_nothing_that_was_released_is_removed_or_has_changed_its_type(tmp_path: Path) -> None:
    released = {line for file in RELEASED for line in lzma.decompress(file.read_bytes()).decode().splitlines()}
    assert sorted(released - await surface(tmp_path)) == []
