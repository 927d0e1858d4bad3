"""Test when a load balancer has to reserve the ports of its UDP flows again."""

from gale.core.floating.flow_sharing import NEVER_MS
from gale.core.floating.port_shares import ReplicationGaps

ADDRESS = "203.0.113.10"


def gaps_by_second(lags_ms: list[int]) -> dict[int, int]:
    gaps = ReplicationGaps()
    results = (gaps.update({ADDRESS: lag_ms}, 1_000 * second) for second, lag_ms in enumerate(lags_ms))
    return {second: result[ADDRESS] for second, result in enumerate(results) if result}


def test_an_ordinary_failover_needs_no_renewal() -> None:
    assert not gaps_by_second([250] * 20 + [1_250, 2_250, 3_250] + [0] * 20)


def test_a_lasting_gap_is_covered_without_interruption() -> None:
    assert gaps_by_second([0] + [NEVER_MS] * 14 + [100] * 20) == {6: 6_000, 12: 6_000}


def test_a_pause_of_the_daemon_is_a_gap_even_if_the_next_holders_stream_is_current() -> None:
    gaps = ReplicationGaps()
    assert not gaps.update({ADDRESS: 0}, 0)
    assert gaps.update({ADDRESS: 0}, 30_000) == {ADDRESS: 30_000}
