"""Measures the CPU time of a whole cluster for real clients and servers, with gale and with HAProxy and keepalived.

All three load balancer machines share the forwarder's core (forwarder_lab.py). The figures are that core's busy time,
so they include the kernel, the daemons, and what the standbys spend on replication.
"""

import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from statistics import median

import click

from bench import packages
from bench.clusters import GALE, HAPROXY, RECOMMENDED, Cluster, GaleCluster, HAProxyCluster
from bench.figures import report
from bench.forwarder_lab import FORWARDER_CORE, ForwarderLab, forwarder_lab, pin
from bench.idle import activity, daemons
from bench.load_generators import CPU, Target, client_cases, cpu_sample
from bench.records import Records

ROUNDS, SECONDS = 5, 8
SETTLE_S = 8.0  # The daemons still have work to do after their start.
CASES = {
    "requests, kept": "a request on an open connection, µs",
    "requests, one per request": "a new connection with one request, µs",
    "bulk to the node, 1 stream": "an upload, ms per GB",
    "bulk from the node, 1 stream": "a download, ms per GB",
}
RATIO, DAEMONS = "gale ÷ HAProxy", "gale-lb's part of gale's time, %"
LOWEST, HIGHEST = "lowest ÷", "highest ÷"
RATES = {
    "requests, kept": ("requests", "requests a second on open connections"),
    "requests, one per request": ("requests", "new connections a second"),
    "bulk to the node, 1 stream": ("throughput", "an upload, Gbit/s"),
    "bulk from the node, 1 stream": ("throughput", "a download, Gbit/s"),
}
"""RATES maps each case to the metric of its rate, and to the label of that row."""
OPTIONS = replace(RECOMMENDED, iperf=True, agentless=False)
"""The nodes run the agent, because iperf3 would take an active health check for a client."""


class SaturatedHAProxyCluster(HAProxyCluster):
    """A download fills the link, which then drops advertisements. A backup that took over would reset the download."""

    missed_advertisements = 25


CLUSTERS: dict[str, type[Cluster]] = {GALE: GaleCluster, HAPROXY: SaturatedHAProxyCluster}


def take_turn(testbed: ForwarderLab, product: str, cluster: Cluster, records: Records, seconds: int = SECONDS) -> None:
    """Start one product on all three machines, measure every case, and remove it again."""
    cluster.start_all()
    pids = [pid for name in cluster.names for pid in daemons(cluster, name)]
    for pid in pids:
        pin(pid, FORWARDER_CORE)
    testbed.tune_links()
    time.sleep(SETTLE_S)
    target = Target(cluster.address, testbed.port("l4"), testbed.bulk_port("l4"))
    measurements = client_cases()
    for case in sorted(CASES):  # New connections come last, so that no other case pays for expiring them.
        core, own_s = cpu_sample(), sum(activity(pid).cpu_s for pid in pids)
        figures = measurements[case](testbed, target, seconds)
        own_s = sum(activity(pid).cpu_s for pid in pids) - own_s
        figures[DAEMONS] = "% in the daemons", 100 * own_s / cpu_sample().busy_s(core)
        click.echo(f"{product}: {case}: " + ", ".join(f"{value:.3g} {unit}" for unit, value in figures.values()))
        records.add(case, product, figures)
    for name in cluster.names:
        cluster.remove(name)


def measure(rounds: int) -> Iterator[dict[str, dict[str, float]]]:
    """Yield each product's median, and the median and the range of their ratios within a round."""
    records = Records()
    with forwarder_lab("gale-cpu", OPTIONS) as testbed:
        for _ in range(rounds):
            for product, kind in CLUSTERS.items():
                take_turn(testbed, product, kind(testbed.lab), records)
    medians = {(record["case"], record["contestant"], record["metric"]): record["median"] for record in records.all()}

    def row(case: str, metric: str) -> dict[str, float]:
        ratios = list(records.ratios(case, metric, GALE, HAPROXY))
        figures = {product: medians[case, product, metric] for product in CLUSTERS}
        return {**figures, RATIO: median(ratios), LOWEST: min(ratios), HIGHEST: max(ratios)}

    for case, label in CASES.items():
        yield {label: {**row(case, CPU), DAEMONS: round(medians[case, GALE, DAEMONS])}}
    for case, (metric, label) in RATES.items():
        yield {label: row(case, metric)}


@click.command(help=__doc__)
@click.option("--quick", is_flag=True, help="Run one round, as a trial.")
@click.option("--json", "file", type=click.Path(path_type=Path), help="Also write the figures to this file.")
def main(quick: bool, file: Path | None) -> None:
    packages.install()
    rounds = 1 if quick else ROUNDS
    report(measure(rounds), file, rounds, packages.versions())


if __name__ == "__main__":
    main()
