"""Tests a node that flaps, also while the leader changes: each failure counts once, and all agree on each ban."""

import time
from collections.abc import Iterator

import pytest

from e2e.faults.results import Results
from gale_lab import view
from gale_lab.clients.feed import StatusFeed
from gale_lab.cluster import Lab
from tests.support import helpers
from tests.support.ctl import Ctl
from tests.support.reconfigure import reconfigured
from tests.support.waiting import STARTS_WITHIN_S, until

pytestmark = pytest.mark.release


CHECKS_TIMEOUT_S = 1.0
FAILS_TO_BAN, EXPIRY_S = 2, 4.0
ELECTION_S = 1.2
NODE = "node-1"


@pytest.fixture(autouse=True)
def bans(lab: Lab) -> Iterator[None]:
    """Turn automatic bans on. The end of a ban makes the cluster forget the node's failures in earlier tests."""
    Ctl.of(lab)("node ban", NODE)
    Ctl.of(lab)("node unban", NODE)
    with reconfigured(lab, black_list_after_fails=FAILS_TO_BAN, black_list_expiry=f"{EXPIRY_S:g}s"):
        yield


def node_states(lab: Lab, watch: StatusFeed, names: list[str]) -> list[tuple[str, int]]:
    """Return the node's phase and failure count as each of these load balancers reports them."""
    reports = [watch.last_reply.get(server) for server in helpers.servers(lab, names)]
    statuses = [report.status for report in reports if report and report.status]
    return [(node["phase"], node["fails"]) for status in statuses for node in status["nodes"] if node["id"] == NODE]


def missing(lab: Lab, watch: StatusFeed, names: list[str], expected: tuple[str, int]) -> str | None:
    states = node_states(lab, watch, names)
    return None if states == [expected] * len(names) else f"{NODE} is {states}, not {expected} everywhere"


def kill_node(lab: Lab, watch: StatusFeed, names: list[str]) -> float:
    """Kill the node, and return the seconds until none of these load balancers sends traffic to it."""
    began_s = time.monotonic()
    lab.kill(NODE)
    servers = helpers.servers(lab, names)
    until(lambda: view.missing_for_removal(watch.latest, servers, NODE), within_s=10)
    return time.monotonic() - began_s


def ban_ends(lab: Lab, watch: StatusFeed, names: list[str]) -> set[str]:
    """Return the end times of the node's ban that these load balancers report."""
    reports = [watch.last_reply.get(server) for server in helpers.servers(lab, names)]
    statuses = [report.status for report in reports if report and report.status]
    return {node["banned_until"] for status in statuses for node in status["nodes"] if node["id"] == NODE}


def flap(lab: Lab, watch: StatusFeed, fails: int, *, kill_the_leader: bool) -> tuple[float, str | None]:
    """Kill the node and bring it back, waiting for the end of its ban if it gets one.

    Returns how long the removal took, and what was wrong with the failure count or the ban.
    """
    everybody = helpers.others(lab)
    if kill_the_leader:
        first = helpers.leader(lab, watch)
        lab.kill(first)
        rest = helpers.others(lab, first)
    else:
        rest = everybody
    killed_s = time.monotonic()
    took_s, banned = kill_node(lab, watch, rest), fails == FAILS_TO_BAN
    time.sleep(0.3)  # Leave time for the failure to be counted a second time by mistake.
    wrong = missing(lab, watch, rest, ("banned" if banned else "failed", fails))
    if banned and len(ends := ban_ends(lab, watch, rest)) != 1:
        wrong = wrong or f"its ban ends at {ends}"
    if kill_the_leader:
        lab.start(first)
    lab.start(NODE)
    if banned:
        until(
            lambda: None if set(node_states(lab, watch, rest)) - {("banned", fails)} else "the end of the ban",
            EXPIRY_S + 10,
        )
        if (lasted_s := time.monotonic() - killed_s) < EXPIRY_S:
            wrong = wrong or f"the ban of {EXPIRY_S} s ended after {lasted_s:.1f} s"
    until(lambda: helpers.missing_routing(lab, watch), STARTS_WITHIN_S)
    return took_s, wrong or (missing(lab, watch, everybody, ("routing", 0)) if banned else None)


def flaps(lab: Lab, count: int, *, kill_the_leader: bool) -> tuple[float, list[str]]:
    """Let the node flap several times, and return the slowest removal and all problems."""
    with lab.watch(0.05) as watch:
        until(lambda: helpers.missing_routing(lab, watch), within_s=10)
        start = node_states(lab, watch, ["lb-0"])[0][1]
        rounds = [
            flap(lab, watch, (start + number) % FAILS_TO_BAN + 1, kill_the_leader=kill_the_leader)
            for number in range(count)
        ]
    return max(took_s for took_s, _ in rounds), [wrong for _, wrong in rounds if wrong]


def test_a_flapping_node_is_removed_in_time_and_banned_at_the_threshold(lab: Lab, results: Results, long: bool) -> None:
    count = 12 if long else FAILS_TO_BAN
    worst_s, wrong = flaps(lab, count, kill_the_leader=False)
    within_s = CHECKS_TIMEOUT_S + 0.5
    results.check(
        "node flapping",
        f"{count} failures, a ban after every {FAILS_TO_BAN}",
        f"removed within {within_s} s, each counted once on all three, bans of {EXPIRY_S:g} s, which reset the count",
        f"removed after at most {worst_s:.2f} s; wrong counts or bans: {wrong or 'none'}",
        results.in_time(worst_s <= within_s) and not wrong,
    )


def test_a_failure_during_a_change_of_leader_counts_once(lab: Lab, results: Results, long: bool) -> None:
    count = 20 if long else 1
    worst_s, wrong = flaps(lab, count, kill_the_leader=True)
    within_s = CHECKS_TIMEOUT_S + ELECTION_S + 0.5
    results.check(
        "node flapping",
        f"{count} failures, the leader killed at the same moment",
        f"each counted once, removed within {within_s:.1f} s",
        f"wrong counts: {wrong or 'none'}; removed after at most {worst_s:.2f} s",
        not wrong and results.in_time(worst_s <= within_s),
    )
