"""Kills the leader's gale-lb repeatedly under load. Forwarding must continue, and commits must resume quickly."""

import statistics
import time
from typing import NamedTuple

import pytest

from e2e.faults.history import linearizable
from e2e.faults.results import Results
from gale_lab.clients.feed import StatusFeed
from gale_lab.cluster import Lab
from gale_lab.topology import api_server
from tests.support import helpers
from tests.support.clients import OperatorFeed, run_operators
from tests.support.operators import OperatorCall
from tests.support.waiting import STARTS_WITHIN_S, until

MEDIAN_S, WORST_S = 0.6, 1.2
COMMAND_TIMEOUT_S = 4.0
IS_UP = "gale-lb is up"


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
            until(lambda: None if calls.done() else "an order", within_s=STARTS_WITHIN_S)
            killed_s = time.monotonic()
            lab.kill(first)
            until(lambda: None if calls.done(killed_s) else "an order after the kill", within_s=10)
            took_s = min(call.ended_s for call in calls.done(killed_s)) - killed_s
            time.sleep(0.5)
        lab.start(first)
        helpers.wait_caught_up(watch, lab.servers, within_s=STARTS_WITHIN_S)
    return took_s, load


@pytest.mark.release
def test_forwarding_continues_and_commits_resume_quickly(lab: Lab, results: Results, long: bool) -> None:
    rounds = [kill_the_leader(lab, long) for _ in range(60 if long else 1)]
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


@pytest.mark.release("CI checks linearizability in the simulation")
def test_a_retried_command_is_applied_once(lab: Lab, results: Results, long: bool) -> None:
    """Six operators keep sending commands during the kills, and their history must be linearizable.

    A command that is applied twice shows up when it undoes a later one, because then no order explains what is read.

    A starting gale-lb queues connections while the kernel verifies its BPF programs, which takes seconds on a slow
    machine. The time of a command that waits there counts from the end of that start.
    """
    kills = 8 if long else 1
    with (
        lab.watch(0.05, local=True) as watch,
        run_operators(lab, ["node-1", "node-2"], clients=6, interval_s=0.05, reads=0.4) as calls,
    ):
        starts = [kill_and_start(lab, watch, calls) for _ in range(kills)]
    hung = [call for call in calls.all if call.ended_s - accepted_s(call, starts) > COMMAND_TIMEOUT_S]
    unknown = len(calls.all) - len(calls.done())
    unexplained = [node for node in ("node-1", "node-2") if not linearizable(calls.all, node)]
    results.check(
        "retry storm",
        f"6 operators at once, kills: {kills}",
        f"no command is applied twice, a running gale-lb ends each within {COMMAND_TIMEOUT_S:g} s",
        f"{len(calls.done())} acknowledged, {unknown} with unknown outcome; not linearizable: {unexplained or 'none'};"
        f" {len(hung)} took longer",
        not unexplained and results.in_time(not hung),
    )


class Start(NamedTuple):
    server: str
    began_s: float
    up_s: float


def accepted_s(call: OperatorCall, starts: list[Start]) -> float:
    for start in starts:
        if start.server == call.server and start.began_s <= call.began_s < start.up_s:
            return start.up_s
    return call.began_s


def kill_and_start(lab: Lab, watch: StatusFeed, calls: OperatorFeed) -> Start:
    first = helpers.leader(lab, watch)
    killed_s = time.monotonic()
    lab.kill(first)
    until(lambda: None if calls.done(killed_s) else "an order after the kill", within_s=10)
    time.sleep(0.2)
    began_s, before = time.monotonic(), lab.log(first).count(IS_UP)
    lab.start(first)
    until(lambda: None if lab.log(first).count(IS_UP) > before else f"the start of {first}", STARTS_WITHIN_S)
    start = Start(api_server(lab.topology.instance(first)), began_s, time.monotonic())
    helpers.wait_caught_up(watch, lab.servers, within_s=STARTS_WITHIN_S)
    return start
