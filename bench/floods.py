"""Measures how long an operator's commands take while hostile connections flood the ports of a lab's leader.

A flood also slows commands down by keeping the machine busy. So two equal clusters get commands at the same time, and
only one of them is flooded. The other one is the control. Each cluster plays each role once.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median, quantiles

import click

from bench.figures import report
from bench.large_lab import large_lab
from gale_lab.cluster import Lab
from tests.support import helpers
from tests.support.attacker import Attacker
from tests.support.clients import OperatorFeed, run_operators
from tests.support.labs import lenient_lab
from tests.support.waiting import STARTS_WITHIN_S

MEMORY = Path("/dev/shm/gale-bench")
"""The journals are kept here, because a virtual disk can become slow whenever all cores are busy."""
SECONDS = {True: 1, False: 8}  # The key is `quick`.
NODE = "node-0"

Flood = Callable[[Attacker, int], None]
"""A Flood starts attacks that last about this many seconds on two cores, which both clusters keep busy."""
FLOODS: dict[str, Flood] = {
    "random bytes at every port": lambda attacker, seconds: attacker.send_random_bytes(40 * seconds),
    "garbage at the Raft port, from a follower's address": lambda attacker, seconds: attacker.send_garbage_as(
        helpers.others(attacker.lab, attacker.target)[0], 70 * seconds
    ),
    "oversized frames and slow connections at every port": Attacker.hold_connections,
}


@dataclass(frozen=True, slots=True)
class OperatedCluster:
    """An OperatedCluster is a lab whose leader gets up to a hundred commands a second."""

    lab: Lab
    leader: str
    calls: OperatorFeed


@contextmanager
def operated_cluster(prefix: str) -> Iterator[OperatedCluster]:
    with large_lab(lenient_lab(nodes=1), MEMORY, prefix) as lab:
        lab.stop(NODE)  # Commands about a stopped node move no slots, so each is just one commit.
        with lab.watch(0.1, local=True) as watch:
            leader = helpers.leader(lab, watch, within_s=STARTS_WITHIN_S)
        with run_operators(lab, [NODE], names=[leader], interval_s=0.01, keep=True) as calls:
            calls.wait_for_commit()
            yield OperatedCluster(lab, leader, calls)


def measure(flood: Flood, first: OperatedCluster, second: OperatedCluster, quick: bool) -> dict[str, float]:
    """Flood each cluster in turn, and return the figures of all commands that began meanwhile, by role."""
    took_ms: dict[str, list[float]] = {"flooded": [], "control": []}
    failed = 0
    for flooded, control in ((first, second), (second, first)):
        attacker = Attacker(flooded.lab, flooded.leader, flooded.lab.store.directory / "executed", is_timed=not quick)
        began_s = time.monotonic()
        flood(attacker, SECONDS[quick])
        attacker.finish(within_s=120)
        ended_s = time.monotonic()
        for role, cluster in (("flooded", flooded), ("control", control)):
            # A command that the flood has held up must count, even if it ends later.
            cluster.calls.wait_for_commit(ended_s)
            calls = [call for call in cluster.calls.all if began_s <= call.began_s < ended_s]
            took_ms[role] += [1_000 * call.took_s for call in calls]
            failed += sum(call.error is not None for call in calls)
    return {
        **{f"{role}: median, ms": median(times) for role, times in took_ms.items()},
        **{f"{role}: p99, ms": quantiles(times, n=100, method="inclusive")[98] for role, times in took_ms.items()},
        "commands": sum(map(len, took_ms.values())),
        "failed": failed,
    }


def rows(quick: bool) -> Iterator[dict[str, dict[str, float]]]:
    MEMORY.mkdir(exist_ok=True)
    with operated_cluster("gale-flood0") as first, operated_cluster("gale-flood1") as second:
        for name, flood in FLOODS.items():
            yield {name: measure(flood, first, second, quick)}


@click.command(help=__doc__)
@click.option("--quick", is_flag=True, help="Send each flood for about a second, as a trial.")
@click.option("--json", "file", type=click.Path(path_type=Path), help="Also write the figures to this file.")
def main(quick: bool, file: Path | None) -> None:
    report(rows(quick), file, rounds=2)


if __name__ == "__main__":
    main()
