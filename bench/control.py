"""Measures how fast the cluster makes decisions, and what gale-lb costs meanwhile.

The part `deciding` runs replicas on the loopback interface (consensus_costs.py). The other parts run a lab with many
simulated nodes (check_costs.py).
"""

import json
from collections.abc import Callable
from pathlib import Path

import click
from rich.console import Console
from rich.table import Table

from bench import check_costs, consensus_costs
from bench.check_costs import MANY_CASE
from bench.consensus_costs import Figures
from gale.errors import GaleError
from tests.support.about import about

DISK = Path("/var/tmp/gale-bench")

Part = Callable[[Path, bool, bool], dict[str, Figures]]
PARTS: dict[str, Part] = {
    "deciding": consensus_costs.measure,
    "removal": lambda disk, tls, quick: {"removal, checks_timeout 1s": check_costs.removal(disk, quick)},
    "quiet": lambda disk, tls, quick: {"quiet log": check_costs.quiet_log(disk, quick)},
    "many": lambda disk, tls, quick: {MANY_CASE: check_costs.many(disk, quick)},
}


def show(figures: dict[str, Figures]) -> None:
    table = Table("case", "figure", "value", box=None)
    for case, values in figures.items():
        for figure, value in values.items():
            table.add_row(case, figure, f"{value:,.2f}")
    Console(width=120).print(table)


@click.command()
@click.option("--quick", is_flag=True, help="Run fewer rounds, with 100 nodes.")
@click.option("--tls/--no-tls", default=True, show_default=True, help="Use mutual TLS between the load balancers.")
@click.option("--part", "parts", multiple=True, type=click.Choice(list(PARTS)), help="Run only this part.")
@click.option("--disk", type=click.Path(path_type=Path), default=DISK, show_default=True, help="Keep journals here.")
@click.option("--json", "file", type=click.Path(path_type=Path), help="Also write the figures to this file.")
def main(quick: bool, tls: bool, parts: tuple[str, ...], disk: Path, file: Path | None) -> None:
    """Measure how fast the cluster makes decisions, and what gale-lb costs."""
    figures: dict[str, Figures] = {}
    disk.mkdir(parents=True, exist_ok=True)
    try:
        for part in parts or PARTS:
            taken = PARTS[part](disk, tls, quick)
            show(taken)
            figures |= taken
    except GaleError as error:
        raise click.ClickException(str(error)) from error
    if file:
        rounded = {case: {name: round(value, 3) for name, value in values.items()} for case, values in figures.items()}
        metadata = about("python -m bench.control", quick=quick)
        written = {"about": metadata, "tls": tls, "quick": quick, "results": rounded}
        file.write_text(json.dumps(written, indent=2) + "\n")


if __name__ == "__main__":
    main()
