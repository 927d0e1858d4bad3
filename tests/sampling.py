"""Chooses the mutants that continuous integration tries. All of them together would take a third of its time."""

import zlib
from collections.abc import Iterable

import pytest


def sampled(names: Iterable[str]) -> list[object]:
    """Return the names as test parameters, and mark about three quarters of them `exhaustive`.

    The choice depends only on the name, so a new mutant does not change which others run.
    """
    return [
        pytest.param(name, marks=[pytest.mark.exhaustive] if zlib.crc32(name.encode()) % 4 else []) for name in names
    ]
