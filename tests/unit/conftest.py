"""Keeps the unit tests quick."""

import pytest
import structlog

# By default, structlog draws a traceback with rich, which takes about a second. The daemons log plain ones too.
structlog.dev.ConsoleRenderer.get_active().exception_formatter = structlog.dev.plain_traceback


def pytest_itemcollected(item: pytest.Item) -> None:
    """Leave Hypothesis out of the quick suite, since each of its tests runs up to a hundred times."""
    if getattr(getattr(item, "obj", None), "is_hypothesis_test", False):
        item.add_marker(pytest.mark.thorough("it tries many generated examples"))
