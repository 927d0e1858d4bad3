"""Kills the leader's gale-lb repeatedly under load. Forwarding must continue, and commits must resume quickly."""

import statistics
import time

import pytest

from e2e.faults.results import Results
from gale_lab.cluster import Lab
from tests.support import helpers
from tests.support.clients import run_operators
from tests.support.waiting import STARTS_WITHIN_S

MEDIAN_S, WORST_S = 0.6, 1.2


def kill_the_leader(lab: Lab, long: bool) -> tuple[float, helpers.LoadResult]:
    """Kill the leader under load, and restart it.

    Returns the seconds until the first new command succeeded, and the result of the load through the killed one.
    """
    with lab.watch(0.05, local=True) as watch:
        first = helpers.leader(lab, watch)
        rest = helpers.others(lab, first)
        with (
            helpers.under_load(lab, first, long) as load,
            run_operators(lab, ["node-2"], names=rest, clients=2, interval_s=0.02) as calls,
        ):
            calls.wait_for_commit()
            killed_s = time.monotonic()
            lab.kill(first)
            took_s = calls.wait_for_commit(killed_s, within_s=10)
            time.sleep(0.5)
        lab.start(first)
        helpers.wait_caught_up(watch, lab.servers, within_s=STARTS_WITHIN_S)
    return took_s, load


@pytest.mark.release
def test_forwarding_continues_and_commits_resume_quickly(lab: Lab, results: Results, long: bool) -> None:
    rounds = [kill_the_leader(lab, long) for _ in range(20 if long else 1)]
    took = [took_s for took_s, _ in rounds]
    failed = sum(load.failed for _, load in rounds)
    lowest_rate = min(load.rate for _, load in rounds)
    median_s, worst_s = statistics.median(took), max(took)
    # The short form has only one round, so it has no meaningful median.
    median_bound = f"median ≤ {MEDIAN_S} s, " if long else ""
    results.check(
        "kill -9 of the leader under load",
        f"kills: {len(rounds)}, ≥ {lowest_rate:.0f} requests/s through the killed one",
        f"0 failed requests; next commit {median_bound}worst ≤ {WORST_S} s",
        f"{failed} of {sum(load.answered for _, load in rounds)} requests failed;"
        f" next commit: median {median_s:.2f} s, worst {worst_s:.2f} s",
        not failed and (not long or median_s <= MEDIAN_S) and results.in_time(worst_s <= WORST_S),
    )
