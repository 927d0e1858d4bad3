"""Measures what clients notice when a load balancer dies, restarts or is upgraded, with gale and with HAProxy.

Both run as a cluster of three with a floating address (clusters.py), and then as a pair, one after the other.
"""

import statistics
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path

import click

from bench import packages
from bench.clusters import GALE, HAPROXY, RECOMMENDED, Cluster, GaleCluster, HAProxyCluster, stopped_lab
from bench.figures import report
from gale_lab.cluster import Lab
from tests.support.clients import keep_flows
from tests.support.ctl import Ctl
from tests.support.faults import HostFaults
from tests.support.waiting import until

FLOWS = {True: 100, False: 1_000}  # The key is `quick`.
DEATHS = {True: 1, False: 5}
RATE = 50  # This many new connections are opened per second.
WATCHED_S = 2.0
DIES = "the active machine dies"
LEADER_DIES = "the same when an operator has made it Raft's leader too"
PARTNER_DIES = "the active machine of a pair dies"
CRASHES = "its program crashes and is started again"
RESTARTS = "its program is restarted"
UPGRADED = "all three are upgraded in turn"
MOVED = "an operator moves the address"
UNPLUGGED = "its public cable is pulled"
TWO_DIE = "two of the three machines die"
EVENTS = DIES, LEADER_DIES, PARTNER_DIES, CRASHES, RESTARTS, UPGRADED, MOVED, UNPLUGGED, TWO_DIE
BROKEN, PAUSE, FAILED = "connections lost, %", "pause, s", "failed new connections"

Figures = dict[str, float]


def column(product: str, figure: str) -> str:
    return f"{product}: {figure}"


def watch(lab: Lab, count: int, event: Callable[[], None]) -> Figures:
    """Cause an event while `count` connections send requests and new ones open, and return what the clients noticed.

    The pause is the longest time that a request on an open connection waited, whether for its response or for a reset.
    A connection that gets neither within ten seconds counts as lost, and has no pause.
    """
    (at,) = lab.topology.endpoints
    with (
        lab.measuring_pauses(),
        keep_flows(lab, at, count, interval_s=0.2, answer_within_s=10) as flows,
        lab.traffic(rate=RATE, concurrency=4 * RATE, interval_s=0.05) as traffic,
    ):
        until(lambda: None if flows.last and flows.last.alive == count else "all flows to be open", within_s=30)
        until(lambda: None if traffic.between(0).ok else "a new connection", within_s=30)
        began_s = time.monotonic()
        event()
        time.sleep(WATCHED_S)
        ended_s = time.monotonic()
        until(lambda: None if flows.has_round_since(ended_s) else "one more round of requests", within_s=30)
        until(lambda: None if traffic.between(ended_s).ok else "a new connection after the event", within_s=30)
    assert traffic.final
    return {
        BROKEN: 100 * len(flows.broken) / count,
        PAUSE: max(round_.longest_s for round_ in flows.rounds if round_.ended_s > began_s),
        FAILED: traffic.final.total.failed,
    }


def measure(cluster: Cluster, quick: bool) -> Iterator[tuple[str, Figures]]:
    """Cause each event on a complete cluster. The upgrade comes first, because gale starts as its previous release."""
    faults = HostFaults(cluster.lab)
    dead: list[str] = []

    def lose(*names: str) -> None:
        for name in names:
            faults.isolate(name)
        for name in names:
            cluster.kill(name)
        dead.extend(names)

    causes: dict[str, Callable[[str], None]] = {
        UPGRADED: cluster.upgrade,
        RESTARTS: cluster.restart,
        CRASHES: cluster.crash,
        MOVED: cluster.hand_over,
        UNPLUGGED: lambda name: faults.unplug(name, "public"),
        TWO_DIE: lambda name: lose(name, cluster.others(name)[0]),
        DIES: lose,
    }
    if isinstance(cluster, GaleCluster):
        causes[LEADER_DIES] = lose
    if len(cluster.names) == 2:
        causes = {PARTNER_DIES: lose}
    for event, cause in causes.items():
        for _ in range(DEATHS[quick] if cause is lose else 1):
            active = cluster.start_all()
            if isinstance(cluster, GaleCluster) and event in (DIES, LEADER_DIES):
                settle_leader(cluster, active, on_holder=event == LEADER_DIES)
            yield event, watch(cluster.lab, FLOWS[quick], partial(cause, active))
            while dead:
                cluster.remove(dead.pop())
            faults.repair()


def settle_leader(cluster: GaleCluster, holder: str, on_holder: bool) -> None:
    """Make the holder the leader as an operator would, or else wait until gale itself has separated the two."""
    if on_holder:
        Ctl.of(cluster.lab, holder)("cluster transfer", str(cluster.lab.topology.instance(holder).private))
    until(lambda: None if (cluster.leader() == holder) == on_holder else "the leader to settle", within_s=30)


def all_figures(quick: bool) -> dict[str, Figures]:
    """Return a row for each event, with the median pause of its tries, and the worst of the other figures."""
    tries: dict[str, dict[str, list[float]]] = {event: {} for event in EVENTS}

    def add(product: str, cluster: Cluster) -> None:
        for event, figures in measure(cluster, quick):
            click.echo(f"{product}: {event}: {figures}")
            for label, value in figures.items():
                tries[event].setdefault(column(product, label), []).append(value)

    pair = replace(RECOMMENDED, load_balancers=2)
    with stopped_lab("gale-failover") as lab, (gale := GaleCluster(lab)).previous_release():
        add(GALE, gale)
    with stopped_lab("gale-failover", pair) as lab:
        add(GALE, GaleCluster(lab))
    for options in (RECOMMENDED, pair):
        with stopped_lab("gale-failover", options) as lab:
            add(HAPROXY, HAProxyCluster(lab))
    return {
        event: {name: (statistics.median if name.endswith(PAUSE) else max)(values) for name, values in row.items()}
        for event, row in tries.items()
    }


@click.command(help=__doc__)
@click.option("--quick", is_flag=True, help="Cause each event once, with 100 connections.")
@click.option("--json", "file", type=click.Path(path_type=Path), help="Also write the figures to this file.")
def main(quick: bool, file: Path | None) -> None:
    packages.install()
    report([all_figures(quick)], file, rounds=0)


if __name__ == "__main__":
    main()
