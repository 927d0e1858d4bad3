"""Measures the CPU time for a DNS question, with a cluster of three gale machines and with a single nginx.

The workload is one of the sustained load (sustained/), with a fresh socket for each question. The figure is the busy
time of the core that all load balancer machines share.

A link holds 256 frames. If the host pauses the clients' core for more than 50 ms, they catch up with a longer burst,
whichever product is measured. Such a round is spoiled, and is repeated.
"""

import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

import click

from bench import packages
from bench.clusters import GALE
from bench.core_time import cpu_sample
from bench.figures import report
from bench.forwarder_lab import FORWARDER_CORE, on_load_core, pin, tune_links
from bench.sustained.measurement import tally_of
from bench.sustained.outcomes import FAILED_MAX, STEADY, UNSENT_MAX, by_phase
from bench.sustained.rivals import start_nginx
from bench.sustained.testbed import OVERFLOWS, built_testbed, compile_generators
from bench.sustained.watched_cluster import WatchedCluster
from bench.sustained.workloads import SLOW_S, WORKLOADS
from gale.errors import LabError
from gale_lab import processes

NGINX, NAME = "nginx", "dns-1000"
MACHINES = {GALE: 3, NGINX: 1}
ROUNDS, SECONDS = 5, 8
SETTLE_S = 8.0  # The daemons still have work to do after their start.
REPEATS_MAX = 5
REPEATED = "spoiled rounds that were repeated"

Round = dict[str, float]


class SpoiledError(LabError):
    """This error is raised if the lab's links or clients did not keep up, which is no fault of the product."""


def microseconds(product: str, programs: Path, seconds: int) -> float:
    """Return the CPU time for one question. Raises what `check` does."""
    workload = WORKLOADS[NAME]
    with on_load_core(), built_testbed(MACHINES[product], {NAME: workload}) as testbed:
        if product == GALE:
            cluster = WatchedCluster(testbed)
            cluster.start_all()
            cluster.await_redundancy()
        else:
            start_nginx(testbed)
        tune_links(testbed.lab)
        overflows = testbed.overflows()
        start_s = time.monotonic() + SETTLE_S
        load = testbed.start_load(testbed.services[0], programs, start_s, SLOW_S + seconds)
        time.sleep(SETTLE_S)
        for process in processes.in_namespaces([lb.namespace for lb in testbed.topology.lbs]):
            pin(process.pid, FORWARDER_CORE)
        time.sleep(SLOW_S)  # From then on, as many slow answers arrive as are asked for.
        before = cpu_sample()
        time.sleep(start_s + SLOW_S + seconds - time.monotonic())
        after = cpu_sample()
        processes.wait_gone([load], within_s=30)
        counts = by_phase(tally_of(testbed, NAME), {})[STEADY]
        overflows = testbed.overflows() - overflows
    check(product, counts, overflows)
    return 1e6 * after.busy_s(before) / (after.at_s - before.at_s) / workload.rate


def check(product: str, counts: Mapping[str, Any], overflows: Mapping[str, int]) -> None:
    """Raise LabError if the product has lost questions, and SpoiledError if only the lab is to blame."""
    sent, failed, unsent = counts["sent"], counts["failed"], counts["unsent"]
    if failed <= FAILED_MAX * sent and unsent < UNSENT_MAX * sent:
        return
    on_links = sum(count for queue, count in overflows.items() if not queue.endswith(("backlog", *OVERFLOWS)))
    error = LabError if failed - on_links > FAILED_MAX * sent else SpoiledError
    raise error(
        f"{product}: {failed:,} of {sent:,} questions failed, and {unsent:,} more were not sent. "
        f"The causes were {dict(counts['causes'])}, and full queues lost {dict(overflows)}"
    )


def clean_rounds(take_round: Callable[[], Round], rounds: int) -> tuple[list[Round], int]:
    """Return this many clean rounds, and the number of spoiled ones. Raises SpoiledError after REPEATS_MAX of those."""
    clean: list[Round] = []
    spoiled = 0
    while len(clean) < rounds:
        try:
            clean.append(take_round())
        except SpoiledError as error:
            if spoiled == REPEATS_MAX:
                raise
            spoiled += 1
            click.echo(f"repeating a spoiled round: {error}")
    return clean, spoiled


def measure(rounds: int) -> Iterator[dict[str, dict[str, float]]]:
    """Yield each product's median, and the median and the range of their ratios within a round."""
    with TemporaryDirectory() as folder:
        compile_generators(Path(folder))
        turns, spoiled = clean_rounds(
            lambda: {product: microseconds(product, Path(folder), SECONDS) for product in MACHINES}, rounds
        )
    ratios = [turn[GALE] / turn[NGINX] for turn in turns]
    row = {product: median(turn[product] for turn in turns) for product in MACHINES}
    row |= {"gale ÷ nginx": median(ratios), "lowest ÷": min(ratios), "highest ÷": max(ratios), REPEATED: spoiled}
    yield {f"a DNS question at {WORKLOADS[NAME].rate:,} a second, µs": row}


@click.command(help=__doc__)
@click.option("--quick", is_flag=True, help="Run one round, as a trial.")
@click.option("--json", "file", type=click.Path(path_type=Path), help="Also write the figures to this file.")
def main(quick: bool, file: Path | None) -> None:
    packages.install()
    rounds = 1 if quick else ROUNDS
    report(measure(rounds), file, rounds, packages.versions())


if __name__ == "__main__":
    main()
