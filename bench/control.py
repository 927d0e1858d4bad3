"""Measures how fast the cluster makes decisions, and what gale-lb costs meanwhile.

Commits and elections are measured with replicas on the loopback interface (consensus_costs.py), and the rest in a lab
with many simulated nodes (check_costs.py).
"""

from collections.abc import Iterator
from pathlib import Path

import click

from bench import check_costs, consensus_costs
from bench.check_costs import MANY_CASE
from bench.consensus_costs import Figures
from bench.figures import report

DISK = Path("/var/tmp/gale-bench")


def parts(disk: Path, quick: bool) -> Iterator[dict[str, Figures]]:
    yield consensus_costs.measure(disk, quick)
    yield {"removal, checks_timeout 1s": check_costs.removal(disk, quick)}
    yield {MANY_CASE: check_costs.many(disk, quick)}


@click.command(help=__doc__)
@click.option("--quick", is_flag=True, help="Run fewer rounds, with 100 nodes.")
@click.option("--disk", type=click.Path(path_type=Path), default=DISK, show_default=True, help="Keep journals here.")
@click.option("--json", "file", type=click.Path(path_type=Path), help="Also write the figures to this file.")
def main(quick: bool, disk: Path, file: Path | None) -> None:
    disk.mkdir(parents=True, exist_ok=True)
    report(parts(disk, quick), file, rounds=0)


if __name__ == "__main__":
    main()
