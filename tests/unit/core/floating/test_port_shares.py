"""Test when a load balancer has to reserve the ports of its UDP flows again."""

import pytest

from gale.core.floating.port_shares import ReplicationGaps

ADDRESS = "203.0.113.10"


@pytest.mark.parametrize(("lag_ms", "expected"), [(200, {}), (60_000, {ADDRESS: 61_000})])
@pytest.mark.parametrize("successor", ["me", "third", ""])
def test_a_gap_counts_once_when_the_address_changes_hands(lag_ms: int, expected: dict, successor: str) -> None:
    gaps = ReplicationGaps("me")
    assert not gaps.update({ADDRESS: "other"}, {"other": 0}, 0)
    assert not gaps.update({ADDRESS: "other"}, {"other": lag_ms, "third": 0}, 100_000)
    assert gaps.update({ADDRESS: successor}, {"third": 0}, 101_000) == expected
    assert not gaps.update({ADDRESS: "other"}, {}, 102_000)


def test_the_same_holders_stream_closes_a_gap() -> None:
    gaps = ReplicationGaps("me")
    for now_ms, lags_ms in ((0, {}), (500_000, {}), (501_000, {"other": 100})):
        assert not gaps.update({ADDRESS: "other"}, lags_ms, now_ms)
    assert not gaps.update({ADDRESS: "me"}, {}, 502_000)


def test_a_holder_that_was_paused_has_missed_flows() -> None:
    gaps = ReplicationGaps("me")
    assert not gaps.update({ADDRESS: "me"}, {}, 0)
    assert not gaps.update({ADDRESS: "me"}, {}, 900_000)
    assert gaps.update({ADDRESS: ""}, {}, 930_000) == {ADDRESS: 30_000}
