"""Tests the points in time that options such as --since accept."""

import time
from collections.abc import Iterator
from datetime import datetime

import pytest

from gale.cli.times import parse_time

NOW = datetime.fromisoformat("2026-03-29T04:00:00+02:00")  # Clocks went from 02:00 to 03:00 in this night.


@pytest.fixture(autouse=True)
def central_european_time() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    ("text", "meant"),
    [
        ("03:12", "2026-03-29T01:12Z"),
        ("3:12:05", "2026-03-29T01:12:05Z"),
        ("01:30", "2026-03-29T00:30Z"),
        ("04:01", "2026-03-28T03:01Z"),
        ("01:30Z", "2026-03-29T01:30Z"),
        ("2026-12-26 03:12", "2026-12-26T02:12Z"),
        ("2026-07-01", "2026-06-30T22:00Z"),
        ("2026-12-18T05:41:50.090+00:00", "2026-12-18T05:41:50.090Z"),
        ("2h", "2026-03-29T00:00Z"),
        ("90s ago", "2026-03-29T01:58:30Z"),
        ("-1d", "2026-03-28T02:00Z"),
        ("now", "2026-03-29T02:00Z"),
    ],
)
def test_a_time_is_understood(text: str, meant: str) -> None:
    assert parse_time(text, NOW) == datetime.fromisoformat(meant)


@pytest.mark.parametrize("text", ["", "12", "25:00", "2026-13-01", "2 hours", "99999999d", "1798254720", "a\nb"])
def test_anything_else_is_refused_in_one_line(text: str) -> None:
    with pytest.raises(ValueError, match=r'^[^\n]* is not a time: write "03:12"'):
        parse_time(text, NOW)
