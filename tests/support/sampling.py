"""Divides random batches between continuous integration, which runs the first, and the release check."""

import pytest


def first_of(batches: int) -> list[object]:
    """Return the numbers of this many batches as test parameters, and mark all but the first `release`."""
    return [pytest.param(number, marks=[pytest.mark.release] if number else []) for number in range(batches)]


def first_seeds(seeds: range, count: int) -> list[object]:
    """Return the first seeds and the others as two test parameters, and mark the others `release`."""
    many = pytest.mark.thorough("many seeds")
    return [
        pytest.param(seeds[:count], marks=many, id="first"),
        pytest.param(seeds[count:], marks=[many, pytest.mark.release], id="others"),
    ]
