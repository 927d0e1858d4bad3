"""Pauses the leader with SIGSTOP for up to ten seconds, and tests that it does not act as the leader afterwards."""

import time

import pytest

from e2e.faults.results import Results
from gale_lab.cluster import Lab
from tests.support import helpers
from tests.support.clients import run_operators
from tests.support.faults import HostFaults
from tests.support.waiting import until

pytestmark = pytest.mark.release


STOPPED_S = {False: 3, True: 10}
CONVERGED_WITHIN_S = 1.0


def pause_the_leader(lab: Lab, faults: HostFaults, long: bool) -> tuple[float, int, helpers.LoadResult]:
    """Pause the leader under load, and resume it.

    Returns the seconds until all had caught up, the number of terms with two leaders, and the result of the load.
    """
    with lab.watch(0.05, local=True) as watch:
        first = helpers.leader(lab, watch)
        (leader_server,) = helpers.servers(lab, [first])
        rest = helpers.others(lab, first)
        with helpers.under_load(lab, first, long) as load:
            old = watch.latest[leader_server].status
            assert old is not None
            faults.pause(first)
            stopped_s = time.monotonic()
            with run_operators(lab, ["node-1"], names=rest, interval_s=0.1) as calls:
                until(lambda: None if calls.done(stopped_s) else "an order of the others", within_s=5)
                time.sleep(max(0.0, stopped_s + STOPPED_S[long] - time.monotonic()))
            faults.resume(first)
            resumed_s = time.monotonic()
            with run_operators(lab, ["node-2"], names=[first], count=20, interval_s=0.01):
                helpers.wait_caught_up(watch, lab.servers, within_s=10)
                caught_up_s = time.monotonic() - resumed_s
            time.sleep(0.5)
    terms = [term for term, _ in helpers.leaderships(watch, resumed_s)]
    assert max(terms) > old["term"], "nobody else was elected"
    return caught_up_s, len(terms) - len(set(terms)), load


def test_a_paused_leader_gives_up_its_role_when_it_resumes(
    lab: Lab, faults: HostFaults, results: Results, long: bool
) -> None:
    rounds = [pause_the_leader(lab, faults, long) for _ in range(5 if long else 1)]
    lowest_rate = min(load.rate for _, _, load in rounds)
    worst_s, twice = max(caught_up_s for caught_up_s, _, _ in rounds), sum(twice for _, twice, _ in rounds)
    failed = sum(load.failed for _, _, load in rounds)
    results.check(
        "SIGSTOP of the leader",
        f"{STOPPED_S[long]} s, then SIGCONT, rounds: {len(rounds)}, ≥ {lowest_rate:.0f} requests/s",
        f"catches up within {CONVERGED_WITHIN_S:g} s, never two leaders in a term, 0 failed requests",
        f"caught up after {worst_s:.2f} s, {twice} terms with two leaders, {failed} failed requests",
        results.in_time(worst_s <= CONVERGED_WITHIN_S) and not twice and not failed,
    )
