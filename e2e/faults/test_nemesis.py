"""Kills, pauses and partitions load balancers at random while operators send commands and reads.

The operators' history must be linearizable, and all replicas must have the same state in the end.
"""

import random
import time
from collections import Counter
from typing import Any

import pytest

from e2e.faults.history import linearizable
from e2e.faults.results import Results, as_text
from gale_lab import view
from gale_lab.clients.feed import StatusFeed
from gale_lab.cluster import Lab
from tests.support import helpers
from tests.support.clients import OperatorFeed, run_operators
from tests.support.faults import HostFaults
from tests.support.waiting import STARTS_WITHIN_S, until

pytestmark = pytest.mark.release


NODES = ("node-1", "node-2")
CLIENTS = 8
CONVERGED_WITHIN_S = 3.0


def inject_fault(lab: Lab, faults: HostFaults, rng: random.Random) -> str:
    """Inject one random fault into a healthy cluster, end it again, and return its kind."""
    names = [lb.name for lb in lab.topology.lbs]
    name, other = rng.sample(names, 2)
    kind = rng.choice(["kill", "kill two", "pause", "cut", "one way", "loss"])
    for_s = rng.uniform(0.3, 2.0)
    down = {"kill": [name], "kill two": [name, other]}.get(kind, [])
    for victim in down:
        lab.kill(victim)
    match kind:
        case "pause":
            faults.pause(name)
        case "cut":
            faults.cut(name)
        case "one way":
            faults.drop_packets(name, other)
        case "loss":
            faults.drop_packets_among(names, 30)
    time.sleep(for_s)
    faults.repair()
    for victim in down:
        lab.start(victim)
    time.sleep(1.0 if down else 0)  # A start takes about this long.
    time.sleep(rng.uniform(0, 1.0))
    return kind


def replicas(watch: StatusFeed) -> dict[str, Any]:
    """Return each load balancer's generation and its view of the nodes."""
    statuses = {server: report.status for server, report in watch.latest.items() if report.status}
    return {server: (status["generation"], status["nodes"]) for server, status in statuses.items()}


def missing_agreement(lab: Lab, watch: StatusFeed) -> str | None:
    """Return None once all replicas are equal, and every data plane is at their generation."""
    states = replicas(watch)
    if len(states) < len(lab.servers):
        return f"{len(states)} of {len(lab.servers)} answer"
    first, *rest = states.values()
    if any(replica != first for replica in rest):
        return f"they differ: {states}"
    own = {server: view.own_entry(watch.latest[server]) for server in lab.servers}
    maps = {server: entry["generation"] if entry else None for server, entry in own.items()}
    return None if set(maps.values()) == {first[0]} else f"the maps are not of generation {first[0]}: {maps}"


def missing_replies(lab: Lab, watch: StatusFeed) -> str | None:
    """Return None once all load balancers reply, with or without a quorum. Start-up time is not measured here."""
    silent = [server for server, report in watch.latest.items() if not report.status]
    return f"an answer of {silent}" if silent else None


def run_nemesis(lab: Lab, faults: HostFaults, seed: int, for_s: float) -> tuple[OperatorFeed, dict[str, int], float]:
    """Inject random faults for a while. Return the operators' calls, the faults, and the seconds until all agreed."""
    rng, injected = random.Random(seed), Counter[str]()
    with lab.watch(0.1) as watch:
        helpers.wait_routing(lab, watch, ["node-0"])
        with run_operators(lab, NODES, clients=CLIENTS, interval_s=0.1, reads=0.4, seed=seed) as calls:
            end_s = time.monotonic() + for_s
            while time.monotonic() < end_s:
                injected[inject_fault(lab, faults, rng)] += 1
            until(lambda: missing_replies(lab, watch), within_s=STARTS_WITHIN_S)
            calls.wait_for_commit(time.monotonic(), within_s=15)
        caught_up_s = until(lambda: missing_agreement(lab, watch), within_s=15)
    return calls, dict(injected), caught_up_s


def test_the_history_is_linearizable_under_random_faults(
    lab: Lab, faults: HostFaults, results: Results, long: bool
) -> None:
    for seed in range(3 if long else 1):
        for_s = 60 if long else 5
        calls, injected, caught_up_s = run_nemesis(lab, faults, seed, for_s)
        unexplained = [node for node in NODES if not linearizable(calls.all, node)]
        results.check(
            "history under a nemesis",
            f"seed {seed}, {for_s} s, {CLIENTS} operators, {sum(injected.values())} faults: {as_text(injected)}",
            f"commands are linearizable; replicas and kernel tables agree within {CONVERGED_WITHIN_S:g} s",
            f"{len(calls.done())} commands acknowledged, {len(calls.all) - len(calls.done())} with unknown outcome;"
            f" not linearizable: {unexplained or 'none'}; all agree after {caught_up_s:.1f} s",
            not unexplained and results.in_time(caught_up_s <= CONVERGED_WITHIN_S),
        )
