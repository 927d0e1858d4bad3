"""Keeps libraries from importing optional dependencies that gale-lb does not use, which would only cost memory."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def hidden(package: str) -> Iterator[None]:
    """Make a package look uninstalled during the block, unless it has been imported already."""
    if package in sys.modules:
        yield
        return
    sys.modules[package] = None  # type: ignore[assignment]  # This is how Python marks a module as missing.
    try:
        yield
    finally:
        del sys.modules[package]
