"""Chooses the mutants and random batches that continuous integration runs. It has no time for all of them."""

import zlib
from collections.abc import Iterable

import pytest


def sampled(names: Iterable[str]) -> list[object]:
    """Return the names as test parameters, and mark about three quarters of them `exhaustive`.

    The choice depends only on the name, so a new mutant does not change which others run.
    """
    return [pytest.param(name, marks=[pytest.mark.release] if zlib.crc32(name.encode()) % 4 else []) for name in names]


def first_of(batches: int) -> list[object]:
    """Return the numbers of this many batches as test parameters, and mark all but the first `exhaustive`."""
    return [pytest.param(number, marks=[pytest.mark.release] if number else []) for number in range(batches)]


def first_seeds(seeds: range, count: int) -> list[object]:
    """Return the first seeds and the others as two test parameters, and mark the others `exhaustive`."""
    many = pytest.mark.thorough("many seeds")
    return [
        pytest.param(seeds[:count], marks=many, id="first"),
        pytest.param(seeds[count:], marks=[many, pytest.mark.release], id="others"),
    ]
