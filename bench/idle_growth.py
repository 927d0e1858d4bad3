"""Compares the cost of an idle cluster between revisions. Run `python -m bench.idle_growth OLD NEW` as root.

Each revision runs the recommended cluster, and all run at the same time, so that they meet the same noise. Each round
starts new clusters. The figures are means of the three load balancers, and ratios to the first revision are paired by
round. `git stash create` prints a revision for changes that are not committed.
"""

import statistics
import time
from collections.abc import Sequence
from contextlib import ExitStack

import click

from bench.clusters import GaleCluster, stopped_lab
from bench.idle import MAPS, RESIDENT, SETTLE_S, Rows, mean, measure, wait_for_reply
from bench.large_lab import pid_of

MEMORY = "resident and maps, MB"


def measure_round(revisions: Sequence[str], quick: bool) -> Rows:
    """Return the costs of each revision's average load balancer."""
    with ExitStack() as stack:
        clusters = {}
        for number, revision in enumerate(revisions):
            cluster = clusters[revision] = GaleCluster(stack.enter_context(stopped_lab(f"gale-idle{number}")))
            stack.enter_context(cluster.previous_release(revision))
            cluster.start_all()
            wait_for_reply(cluster.lab, cluster.lab.topology.endpoints[0])
        time.sleep(SETTLE_S[quick])
        machines = {
            f"{revision} {name}": [pid_of(cluster.lab, name)]
            for revision, cluster in clusters.items()
            for name in cluster.names
        }
        costs = measure(machines, quick)
        rows = {}
        for revision, cluster in clusters.items():
            wait_for_reply(cluster.lab, cluster.lab.topology.endpoints[0])  # A broken cluster could look cheap.
            row = mean([costs[f"{revision} {name}"] for name in cluster.names])
            rows[revision] = row | {MEMORY: row[RESIDENT] + row[MAPS]}
        return rows


def spread(values: Sequence[float]) -> str:
    return f"{statistics.median(values):.3f} ({min(values):.3f} to {max(values):.3f})"


@click.command(help=__doc__)
@click.option("--rounds", type=click.IntRange(min=1), default=3, show_default=True)
@click.option("--quick", is_flag=True, help="Measure for ten seconds in each round instead of a minute.")
@click.argument("old")
@click.argument("new", nargs=-1, required=True)
def main(rounds: int, quick: bool, old: str, new: tuple[str, ...]) -> None:
    revisions = list(dict.fromkeys((old, *new)))
    # The order changes, so that it is not always the same cluster that has had the most time to settle.
    results = [measure_round(revisions[::-1] if number % 2 else revisions, quick) for number in range(rounds)]
    for figure in results[0][old]:
        click.echo(f"{figure}, median and range:")
        for revision in revisions:
            values = [rows[revision][figure] for rows in results]
            ratios = [rows[revision][figure] / rows[old][figure] for rows in results]
            click.echo(f"  {revision}: {spread(values)}" + (f", ratio {spread(ratios)}" if revision != old else ""))


if __name__ == "__main__":
    main()
