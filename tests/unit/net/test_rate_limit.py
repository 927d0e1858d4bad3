"""Tests the rate limits of calls from one address, with simulated times."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gale.net import rate_limit
from gale.net.rate_limit import Limits, RateLimiter, Sources

LIMITS = Limits(calls_per_s=10, burst=5, open_per_source=3, open_total=4, connections=100)


def test_a_burst_goes_through_and_then_one_every_interval() -> None:
    pace = RateLimiter(10, 3)
    delays = [pace.delay_s(100.0) for _ in range(5)]
    assert delays == pytest.approx([0, 0, 0, 0.1, 0.2])
    assert not pace.is_idle(100.4)
    assert pace.is_idle(100.6)


@given(st.lists(st.floats(0, 0.5), max_size=200), st.integers(1, 20), st.sampled_from([0.5, 10.0, 200.0]))
def test_no_second_admits_more_than_the_burst_plus_the_rate(gaps: list[float], burst: int, per_s: float) -> None:
    pace, now_s, taken = RateLimiter(per_s, burst), 0.0, []
    for gap in gaps:
        now_s += gap
        now_s += pace.delay_s(now_s)  # A delayed caller calls again only afterwards.
        taken.append(now_s)
    for begin in taken:
        assert sum(begin <= at < begin + 1.0 for at in taken) <= burst + per_s + 1


def test_a_node_is_never_slowed_down_at_the_shortest_timeout() -> None:
    pace, now_s = RateLimiter(rate_limit.CHECKS_PER_S, rate_limit.CHECKS_BURST), 0.0
    for i in range(300):  # It sends a heartbeat every third of a second, and its health changes with each.
        now_s = i / 3
        assert pace.delay_s(now_s) == pace.delay_s(now_s) == 0


def test_one_address_cannot_use_up_the_capacity_of_another() -> None:
    sources = Sources(LIMITS)
    for _ in range(3):
        assert sources.enter("10.0.0.1", 0.0) == 0
    with pytest.raises(ValueError, match=r"3 calls from 10\.0\.0\.1 are open"):
        sources.enter("10.0.0.1", 0.0)
    assert sources.enter("10.0.0.2", 0.0) == 0
    with pytest.raises(ValueError, match="4 calls are open"):
        sources.enter("10.0.0.3", 0.0)
    sources.leave("10.0.0.1")
    assert sources.enter("10.0.0.3", 0.0) == 0


def test_only_the_address_that_calls_too_fast_waits() -> None:
    sources = Sources(LIMITS)
    for _ in range(5):
        assert sources.enter("10.0.0.1", 0.0) == 0
        sources.leave("10.0.0.1")
    assert sources.enter("10.0.0.1", 0.0) == pytest.approx(0.1)
    assert sources.enter("10.0.0.2", 0.0) == 0


def test_the_number_of_remembered_addresses_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rate_limit, "SOURCES_KEPT", 10)
    sources = Sources(LIMITS)
    sources.enter("10.1.0.0", 0.0)
    for i in range(1_000):
        sources.enter(f"10.0.{i // 250}.{i % 250}", float(i))
        sources.leave(f"10.0.{i // 250}.{i % 250}")
    assert len(sources._sources) <= 11
    assert sources._sources["10.1.0.0"].open == 1
