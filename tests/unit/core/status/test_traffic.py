"""Tests that the cluster's rates and charts have no spikes, and have gaps for what nobody has measured."""

import pytest

from gale.core.status.traffic import (
    POINTS,
    STEP_MS,
    TOTAL,
    Charts,
    History,
    TrafficRecord,
    cluster_charts,
    cluster_rates,
    is_notable_drop,
)
from gale.core.steps import at_once

STEP_S = STEP_MS // 1_000


def recorded(*counts: int | None, end_ms: int = 10**9) -> History:
    """Sample a service's inbound bytes once in each step, except for None, and return the history right after."""
    record = TrafficRecord()
    for step, count in enumerate(counts, 1 - len(counts)):
        if count is not None:
            at_once(record.add({"web": (count * STEP_S, 0), "idle": (5, 5)}, end_ms + step * STEP_MS))
    return record.history(["web", "idle", "unknown", TOTAL], end_ms)


def charts(wall_ms: int = 0, **histories: History) -> Charts:
    return at_once(cluster_charts(histories, ["web"], wall_ms))


def inbound(drawn: Charts) -> list[int | None]:
    return [point and point[0] for point in drawn.points["web"]]


def test_each_machines_rate_is_measured_by_its_own_clock() -> None:
    assert cluster_rates([([100], [300], 2_000), ([0], [50], 1_000), (None, None, 0)], 1) == [150]


@pytest.mark.parametrize(
    "reading",
    [(None, [10**12], 2_000), ([500], [20], 2_000), ([5], [20], -9_000), ([5], None, 2_000)],
    ids=["return", "reset", "reboot", "start"],
)
def test_counters_that_cannot_be_compared_give_no_rate(reading: tuple[list[int] | None, list[int] | None, int]) -> None:
    assert cluster_rates([([0], [100], 1_000), reading], 1) is None


def test_only_services_with_traffic_are_stored_and_only_for_an_hour() -> None:
    history = recorded(*(step * step for step in range(3 * POINTS)))
    assert history.rates.keys() == {"web", TOTAL}
    assert history.rates["web"][::2] == [2 * step - 1 for step in range(2 * POINTS, 3 * POINTS)]
    assert history.rates[TOTAL] == history.rates["web"]
    assert (len(history.ages_ms), history.ages_ms[-1]) == (POINTS, 0)


def test_a_removed_service_is_forgotten_and_a_new_one_has_no_spike() -> None:
    record = TrafficRecord()
    for step, counts in enumerate(({"old": (0, 0)}, {"old": (STEP_S, 0)}, {"new": (10**12, 0)})):
        at_once(record.add(counts, step * STEP_MS))
    assert record.history(["old", "new", TOTAL], 2 * STEP_MS).rates == {TOTAL: [1, 0, 0, 0]}


def test_a_reset_of_counters_and_a_suspended_process_leave_gaps() -> None:
    assert inbound(charts(a=recorded(900, 910, 3, 13, None, 500, 510))) == [10, None, 10, None, None, 10]


def test_a_failover_leaves_the_chart_level_although_the_monotonic_clocks_differ() -> None:
    drawn = charts(a=recorded(0, 10, 14, 14), b=recorded(7, 7, 13, 23, end_ms=123_456))
    assert (inbound(drawn), drawn.lacking) == ([10, 10, 10], {})


def test_the_past_of_a_dead_or_restarted_holder_is_a_gap_and_is_reported() -> None:
    survivor = recorded(0, 0, 0, 10, 20)
    dead, restarted = charts(a=History([], {}), b=survivor), charts(a=recorded(5, 5), b=survivor)
    assert inbound(dead) == inbound(restarted) == [None, None, 10, 10]
    assert (dead.lacking, restarted.lacking) == ({"a": 0}, {"a": STEP_MS})


def test_the_newest_point_waits_until_every_machine_has_it() -> None:
    late = recorded(0, 10, 20, None)
    drawn = charts(200, a=late, b=recorded(0, 1, 2, 3))
    assert (inbound(drawn), drawn.age_ms, drawn.lacking) == ([11, 11], STEP_MS + 200, {})


def test_the_few_drops_of_a_healthy_pair_are_not_notable() -> None:
    drops = ("no_node", 0), ("no_node", 0.5), ("not_held", 2), ("address_claimed", 1), ("not_held", 200)
    assert [is_notable_drop(*drop) for drop in drops] == [False, True, False, False, True]
