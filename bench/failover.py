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
from bench.clusters import RECOMMENDED, GaleCluster, code_of, started_haproxy
from bench.figures import report
from e2e.comparison.gale_cluster import Gale
from e2e.comparison.hosts import stopped_lab
from e2e.comparison.product import Product
from e2e.comparison.requests import Request, longest_pause_s
from tests.support.clients import keep_flows
from tests.support.faults import HostFaults
from tests.support.released import COMMITS, PREVIOUS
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


def watch(cluster: Product, count: int, event: Callable[[], None]) -> Figures:
    """Cause an event while `count` connections send requests and new ones open, and return what the clients noticed.

    The pause is that of the open connections. One that gets neither a response nor a reset within ten seconds counts
    as lost, and has no pause.
    """
    lab = cluster.lab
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
    # There are too many requests to record them all, so each round reports only how long its slowest one has waited.
    slowest = (
        Request(cluster.name, "open", f"round {one.number}", one.ended_s - one.longest_s, one.ended_s)
        for one in flows.rounds
        if one.ended_s > began_s
    )
    return {
        BROKEN: 100 * len(flows.broken) / count,
        PAUSE: longest_pause_s(slowest),
        FAILED: traffic.final.total.failed,
    }


def measure(cluster: Product, quick: bool) -> Iterator[tuple[str, Figures]]:
    """Cause each event on a complete cluster. The upgrade comes first, because gale starts as its previous release."""
    faults = HostFaults(cluster.lab)
    causes: dict[str, Callable[[str], None]] = {
        UPGRADED: partial(upgrade, cluster),
        RESTARTS: cluster.restart,
        CRASHES: cluster.crash,
        MOVED: cluster.hand_over,
        UNPLUGGED: lambda name: faults.unplug(name, "public"),
        TWO_DIE: lambda name: cluster.power_off(name, cluster.others(name)[0]),
        DIES: cluster.power_off,
    }
    if isinstance(cluster, Gale):
        causes[LEADER_DIES] = cluster.power_off
    if len(cluster.hosts) == 2:
        causes = {PARTNER_DIES: cluster.power_off}
    for event, cause in causes.items():
        for _ in range(DEATHS[quick] if cause == cluster.power_off else 1):
            cluster.start_all()
            cluster.await_redundancy()
            active = cluster.await_holder()
            if isinstance(cluster, Gale) and event in (DIES, LEADER_DIES):
                settle_leader(cluster, active, on_holder=event == LEADER_DIES)
            yield event, watch(cluster, FLOWS[quick], partial(cause, active))
            faults.repair()


def upgrade(cluster: Product, active: str) -> None:
    """Upgrade one machine after another.

    For gale, follow docs/UPGRADING.md: the followers come first, and the leader hands over before its turn. HAProxy is
    only reloaded, as by Debian's package, and its master executes the installed program again. keepalived stays.
    """
    if not isinstance(cluster, Gale):
        for name in (*cluster.others(active), active):
            cluster.restart(name)
        return
    leader = cluster.leader()
    for name in (*cluster.others(leader), leader):
        if name == leader:
            cluster.hosts[name].api("cluster transfer")
        cluster.upgrade(name)
        cluster.await_redundancy()


def settle_leader(cluster: Gale, holder: str, on_holder: bool) -> None:
    """Make the holder the leader as an operator would, or else wait until gale itself has separated the two."""
    if on_holder:
        cluster.hosts[holder].api("cluster transfer", cluster.ip(holder))
    until(lambda: None if (cluster.leader() == holder) == on_holder else "the leader to settle", within_s=30)


def all_figures(quick: bool) -> dict[str, Figures]:
    """Return a row for each event, with the median pause of its tries, and the worst of the other figures."""
    tries: dict[str, dict[str, list[float]]] = {event: {} for event in EVENTS}

    def add(cluster: Product) -> None:
        for event, figures in measure(cluster, quick):
            click.echo(f"{cluster.name}: {event}: {figures}")
            for label, value in figures.items():
                tries[event].setdefault(column(cluster.name, label), []).append(value)

    pair = replace(RECOMMENDED, load_balancers=2)
    with code_of(COMMITS[PREVIOUS]) as release, stopped_lab("gale-failover", RECOMMENDED) as lab:
        add(GaleCluster(lab, release))
    for options, product in ((pair, GaleCluster), (RECOMMENDED, started_haproxy), (pair, started_haproxy)):
        with stopped_lab("gale-failover", options) as lab:
            add(product(lab))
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
