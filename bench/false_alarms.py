"""Counts needless moves and elections while no load balancer fails, beside other revisions of gale.

The cluster is the recommended one (clusters.py). Each disturbance gets a newly started cluster, because gale becomes
more patient after a false alarm. Moves are counted from the replies to a client's ARP requests, and elections from
Raft's term.
"""

import random
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from itertools import pairwise, permutations

import click

from bench.clusters import RECOMMENDED, GaleCluster, stopped_lab
from bench.tables import by_row
from gale_lab import processes
from tests.support.arp import sending_arp_requests
from tests.support.ctl import Ctl
from tests.support.faults import HostFaults
from tests.support.floating import holder

HOGS = 16
LOW_PRIORITY = "5"  # On two cores, that leaves each gale-lb about as much CPU time as it needs while it is idle.
LOSS_PERCENT = 3
STOP_S = 0.7
STOPS_APART_S = 3.0
SETTLE_S = 5.0

Disturbance = Callable[[GaleCluster, HostFaults, float], None]


@contextmanager
def busy_cores() -> Iterator[None]:
    """Run endless loops, each in a session of its own, because Linux may divide CPU time among sessions first."""
    hogs = [subprocess.Popen(["sh", "-c", "while :; do :; done"], start_new_session=True) for _ in range(HOGS)]
    try:
        yield
    finally:
        for hog in hogs:
            hog.kill()
            hog.wait()


def busy(cluster: GaleCluster, faults: HostFaults, seconds: float) -> None:
    with busy_cores():
        time.sleep(seconds)


def overloaded(cluster: GaleCluster, faults: HostFaults, seconds: float) -> None:
    """Give gale-lb a low priority instead of that of its unit, so that it really has to wait."""
    for name in cluster.names:
        pid = cluster.lab.running(name)["lb"].pid
        subprocess.run(["renice", LOW_PRIORITY, "--pgrp", str(pid)], check=True, capture_output=True)
        if (autogroup := processes.PROC / str(pid) / "autogroup").exists():
            time.sleep(0.2)  # The kernel limits how often it may be written.
            autogroup.write_text(LOW_PRIORITY)
    busy(cluster, faults, seconds)


def lossy(cluster: GaleCluster, faults: HostFaults, seconds: float) -> None:
    for source, target in permutations(cluster.names, 2):
        faults.drop_packets(source, target, LOSS_PERCENT)
    time.sleep(seconds)


def stopping(choose: Callable[[GaleCluster], str], length_s: Callable[[], float] = lambda: STOP_S) -> Disturbance:
    def disturb(cluster: GaleCluster, faults: HostFaults, seconds: float) -> None:
        for _ in range(round(seconds / STOPS_APART_S)):
            name = choose(cluster)
            faults.pause(name)
            time.sleep(length_s())
            faults.resume(name)
            time.sleep(STOPS_APART_S - 1)

    return disturb


def disturbances() -> dict[str, Disturbance]:
    """Return the disturbances by name. Each call gives the same random stops."""
    rng = random.Random(1)
    return {
        "busy": busy,
        "loss": lossy,
        "holder-stops": stopping(lambda cluster: holder(cluster.lab)),
        "leader-stops": stopping(GaleCluster.leader),
        "random-stops": stopping(lambda cluster: rng.choice(cluster.names), lambda: rng.uniform(0.4, 1.4)),
        "overload": overloaded,
    }


def count(cluster: GaleCluster, disturb: Disturbance, seconds: float) -> str:
    """Start the cluster, disturb it, and stop it. Return the moves, the elections and the requests with two replies."""
    lab, faults = cluster.lab, HostFaults(cluster.lab)

    def term() -> int:
        return int(Ctl.of(lab, cluster.names[0]).json("cluster status", code=(0, 1))["term"])

    cluster.start_all()
    time.sleep(SETTLE_S)
    before = term()
    with sending_arp_requests(lab.topology.client, "public", cluster.address) as replies:
        try:
            disturb(cluster, faults, seconds)
        finally:
            faults.repair()
        time.sleep(2)
    elections = term() - before
    for name in cluster.names:
        lab.kill(name)
    moves = sum(one != other for one, other in pairwise(filter(None, replies.by_request)))
    return f"{moves} / {elections} / {replies.twice}"


@click.command(help=__doc__)
@click.option("--seconds", default=30.0, show_default=True, help="Each disturbance lasts this long.")
@click.option("--size", default=3, show_default=True, help="The cluster has this many load balancers.")
@click.option("--only", multiple=True, type=click.Choice(list(disturbances())), help="Cause only this disturbance.")
@click.argument("revisions", nargs=-1)
def main(seconds: float, size: int, only: tuple[str, ...], revisions: tuple[str, ...]) -> None:
    rows: dict[str, dict[str, str]] = {name: {} for name in only or disturbances()}
    for revision in (*revisions, ""):
        with ExitStack() as stack:
            lab = stack.enter_context(stopped_lab("gale-alarms", replace(RECOMMENDED, load_balancers=size)))
            cluster = GaleCluster(lab)
            if revision:
                stack.enter_context(cluster.previous_release(revision))
            for name, row in rows.items():
                row[revision or "this tree"] = result = count(cluster, disturbances()[name], seconds)
                click.echo(f"{revision or 'this tree'}: {name}: {result}")
    click.echo(f"\nmoves / elections / ARP requests with two replies\n{by_row(rows)}")


if __name__ == "__main__":
    main()
