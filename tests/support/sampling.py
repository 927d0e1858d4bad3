"""Divides random batches between continuous integration, which runs the first, and the release check."""

import pytest


def first_of(batches: int, start: int = 0) -> list[object]:
    """Return the numbers of this many batches or seeds as test parameters, and mark all but the first `release`."""
    return [pytest.param(start + index, marks=[pytest.mark.release] if index else []) for index in range(batches)]


def first_seeds(seeds: range, count: int) -> list[object]:
    """Return the first seeds and the others as two test parameters, and mark the others `release`."""
    many = pytest.mark.thorough("many seeds")
    return [
        pytest.param(seeds[:count], marks=many, id="first"),
        pytest.param(seeds[count:], marks=[many, pytest.mark.release], id="others"),
    ]
