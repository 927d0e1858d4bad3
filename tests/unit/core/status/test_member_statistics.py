"""Tests the counting of members' outages."""

import pytest

from gale.core.health.checks.failed_members import FailedMember
from gale.core.status.member_statistics import Outages
from gale.core.steps import at_once


def follow(outages: Outages, now_ms: int, *members: str) -> None:
    at_once(outages.follow([FailedMember("web", member, member, "refused") for member in members], now_ms))


def test_downtime_adds_up_and_includes_the_present_outage() -> None:
    outages = Outages()
    for now_ms, failed in ((1_000, "a"), (2_000, "ab"), (4_000, "b"), (5_000, ""), (9_000, "a")):
        follow(outages, now_ms, *failed)
    assert [outages.of("web", member, 9_500) for member in "abc"] == [(2, 3_500), (1, 3_000), (0, 0)]
    assert outages.of("other", "a", 9_500) == (0, 0)


def test_the_oldest_members_are_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gale.core.status.member_statistics.MEMBERS_MAX", 2)
    outages = Outages()
    for now_ms, failed in enumerate(("a", "b", "c", "")):
        follow(outages, now_ms, *failed)
    assert [outages.of("web", member, 9)[0] for member in "abc"] == [0, 1, 1]
