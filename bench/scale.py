"""Measures what the checks of 10 to 10,000 nodes cost each of three load balancers, in CPU time and memory."""

import json
import statistics
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from pathlib import Path

import click

from bench.check_costs import load_of, open_files
from bench.control import DISK
from bench.large_lab import SimulatedNodes, large_lab, pid_of
from gale.errors import GaleError
from gale_lab.options import LabOptions

NODES = {True: (10,), False: (10, 1_000, 3_000, 10_000)}  # The key is `quick`.
CHECKS_EACH_TIMEOUT = 3
NODES_EACH_SECOND = 500
NOT_ROUTING = "not routing"


@dataclass(frozen=True)
class Point:
    """A Point is one figure for one number of nodes: the median, minimum and maximum over the load balancers."""

    figure: str
    unit: str
    nodes: int
    median: float
    low: float
    high: float


def point(figure: str, unit: str, nodes: int, values: Sequence[float]) -> Point:
    median, low, high = (round(value, 4) for value in (statistics.median(values), min(values), max(values)))
    return Point(figure, unit, nodes, median, low, high)


def sizes(quick: bool) -> list[int]:
    """Return the numbers of nodes to measure. gale-lb allows nodes only half of its limit of open files."""
    return [min(nodes, open_files() // 2 - 10) for nodes in NODES[quick]]


def checks_timeout_s(nodes: int) -> int:
    """Return a timeout that grows with the nodes, so that no load balancer gets far over 1,500 checks a second.

    The limit is needed because all processes share the cores of one machine.
    """
    return max(1, nodes // NODES_EACH_SECOND)


def measure(disk: Path, nodes: int, quick: bool) -> Iterator[Point]:
    """Measure one size. A node simulator is one process with limited open files, so many nodes need several."""
    timeout_s = checks_timeout_s(nodes)
    options = LabOptions(nodes=1, checks_before_routing=1, checks_timeout=f"{timeout_s}s")
    with large_lab(options, disk) as lab, ExitStack() as stack:
        lbs = lab.topology.lbs
        per_process = (open_files() - 200) // len(lbs)
        simulators = [
            stack.enter_context(
                SimulatedNodes(lab, lbs, min(per_process, nodes - first), timeout_s / CHECKS_EACH_TIMEOUT, first + 1)
            )
            for first in range(0, nodes, per_process)
        ]
        load = load_of(simulators, [pid_of(lab, lb.name) for lb in lbs], quick)
    yield point("checks each second", "1/s", nodes, [load.checks_per_s])
    yield point("CPU", "cores", nodes, load.cores)
    yield point("resident", "MB", nodes, load.resident_mb)
    yield point(NOT_ROUTING, "nodes", nodes, [load.not_routing])


@click.command()
@click.option("--quick", is_flag=True, help="Measure only the smallest size, briefly, as a trial.")
@click.option("--disk", type=click.Path(path_type=Path), default=DISK, show_default=True, help="Keep journals here.")
@click.option("--json", "file", type=click.Path(path_type=Path), help="Also write the figures to this file.")
def main(quick: bool, disk: Path, file: Path | None) -> None:
    """Measure what the checks of many nodes cost."""
    disk.mkdir(parents=True, exist_ok=True)
    points = []
    try:
        for nodes in sizes(quick):
            for measured in measure(disk, nodes, quick):
                points.append(asdict(measured))
                click.echo(measured)
    except GaleError as error:
        raise click.ClickException(str(error)) from error
    if file:
        file.write_text(json.dumps({"results": points}, indent=1) + "\n")


if __name__ == "__main__":
    main()
