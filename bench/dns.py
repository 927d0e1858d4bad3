"""Measures the CPU time for a DNS question, with a cluster of three gale machines and with a single nginx.

The workload is one of the sustained load (sustained/), with a fresh socket for each question. As in cpu.py, the figure
is the busy time of the core that all load balancer machines share.
"""

import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import click

from bench import packages
from bench.clusters import GALE
from bench.cpu import HIGHEST, LOWEST, ROUNDS, SECONDS, SETTLE_S
from bench.figures import report
from bench.forwarder_lab import FORWARDER_CORE, ForwarderLab, on_load_core, pin
from bench.load_generators import cpu_sample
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
LINK_LOSS_MAX = 0.01
"""LINK_LOSS_MAX is the share of questions that the lab's links may drop, which is too small to change the figure.

A link holds 256 frames. If the host pauses the clients' core for more than 50 ms, they catch up with a longer burst,
whichever product is measured.
"""


def microseconds(product: str, programs: Path, seconds: int) -> float:
    """Return the CPU time for one question. Raises LabError if the product or the clients did not keep up."""
    workload = WORKLOADS[NAME]
    with on_load_core(), built_testbed(MACHINES[product], {NAME: workload}) as testbed:
        if product == GALE:
            WatchedCluster(testbed, flows=0).start_all()
        else:
            start_nginx(testbed)
        ForwarderLab(testbed.lab).tune_links()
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
    sent, failed, unsent = counts["sent"], counts["failed"], counts["unsent"]
    on_links = sum(count for queue, count in overflows.items() if not queue.endswith(("backlog", *OVERFLOWS)))
    if failed - min(on_links, LINK_LOSS_MAX * sent) > FAILED_MAX * sent or unsent >= UNSENT_MAX * sent:
        raise LabError(
            f"{product}: {failed:,} of {sent:,} questions failed, and {unsent:,} more were not sent. "
            f"The causes were {dict(counts['causes'])}, and full queues lost {dict(overflows)}"
        )
    return 1e6 * after.busy_s(before) / (after.at_s - before.at_s) / workload.rate


def measure(rounds: int) -> Iterator[dict[str, dict[str, float]]]:
    """Yield each product's median, and the median and the range of their ratios within a round."""
    with TemporaryDirectory() as folder:
        compile_generators(Path(folder))
        turns = [{product: microseconds(product, Path(folder), SECONDS) for product in MACHINES} for _ in range(rounds)]
    ratios = [turn[GALE] / turn[NGINX] for turn in turns]
    row = {product: median(turn[product] for turn in turns) for product in MACHINES}
    row |= {"gale ÷ nginx": median(ratios), LOWEST: min(ratios), HIGHEST: max(ratios)}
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
