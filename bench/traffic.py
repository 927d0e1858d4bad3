"""Measures requests and bulk transfers through gale and through other load balancers, in turn."""

import json
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import click
from rich.console import Console
from rich.table import Table

from bench import offloads, packages
from bench.contestants import CONTESTANTS, NFTABLES, NO_FLOWTABLE, Target, detach_gale, versions
from bench.forwarder_lab import ForwarderLab, forwarder_lab
from bench.load_generators import CPU, Figures, Measurement, client_cases
from bench.records import Record, Records, spread
from gale.errors import GaleError, HostError
from tests.support.about import about

ROUNDS, SECONDS = 5, 1
PAUSE_S = 2.0


@dataclass(frozen=True, slots=True)
class Aim:
    """An Aim is the highest acceptable median of the ratios of `contestant` to `other`, taken round by round."""

    case: str
    metric: str
    contestant: str
    other: str
    most: float

    def evaluate(self, records: Records) -> Record | None:
        """Compare the results with this aim. Return None if the metric was not measured."""
        ratios = list(records.ratios(self.case, self.metric, self.contestant, self.other))
        if not ratios:
            return None
        figures = spread(ratios)
        name = f"{self.metric}: {self.contestant} over {self.other}"
        return {"case": self.case, "aim": name, "at most": self.most, **figures, "held": figures["median"] <= self.most}


def aims() -> list[Aim]:
    """Return the aims. All are about CPU time, because the clients and servers limit the rates."""
    return [
        *(Aim(case, CPU, "gale l4", "HAProxy", 0.25) for case in client_cases() if case.startswith("requests")),
        *(Aim(offloads.UPLOAD, offloads.CPU, offloads.GALE, other, 1.0) for other in (NFTABLES, NO_FLOWTABLE)),
    ]


def measure(
    records: Records, names: Sequence[str], wanted: str, rounds: int, seconds: int, progress: Callable[[str], None]
) -> None:
    """Measure the cases whose names start with `wanted`.

    All contestants run in the same lab (forwarder_lab.py), one after another in every round, so that changes in the
    machine's speed affect them all alike. Aims are ratios, which are computed for each round.
    """
    chosen = {case: measurement for case, measurement in client_cases().items() if case.startswith(wanted)}
    if not chosen:
        return
    with forwarder_lab() as testbed:
        detach_gale(testbed)
        for number in range(rounds):
            for name in names:
                progress(f"round {number + 1} of {rounds}: {name}")
                with CONTESTANTS[name](testbed) as contestants:
                    testbed.tune_links()
                    for target in rotated(contestants, number):
                        for case, measurement in chosen.items():
                            records.add(
                                case, target.contestant, _with_retry(measurement, progress)(testbed, target, seconds)
                            )


def rotated(targets: Sequence[Target], round_number: int) -> list[Target]:
    """Return the order of a contestant's targets in one round.

    gale's modes share one start of gale-lb. They take turns at being measured first, so that the moments after that
    start do not always count against the same mode.
    """
    first = round_number % len(targets)
    return [*targets[first:], *targets[:first]]


def _with_retry(measurement: Measurement, progress: Callable[[str], None]) -> Measurement:
    """Make a measurement report a failure and try once more, so that one bad moment does not ruin a long run."""

    def measure_with_retry(testbed: ForwarderLab, target: Target, seconds: int) -> Figures:
        try:
            return measurement(testbed, target, seconds)
        except HostError as error:
            progress(f"{target.contestant}: trying again after: {error}")
            time.sleep(PAUSE_S)
            return measurement(testbed, target, seconds)

    return measure_with_retry


def table(records: Sequence[Record]) -> Table:
    shown = Table("case", "contestant", "metric", "median", "least and most", "unit", box=None)
    for record in records:
        between = f"{record['low']:g} to {record['high']:g}"
        shown.add_row(
            record["case"], record["contestant"], record["metric"], f"{record['median']:g}", between, record["unit"]
        )
    return shown


def aims_table(verdicts: Sequence[Record]) -> Table:
    shown = Table("", "case", "aim", "bound", "median", "least and most", box=None)
    for verdict in verdicts:
        mark = "held" if verdict["held"] else "MISSED"
        shown.add_row(
            mark,
            verdict["case"],
            verdict["aim"],
            f"≤ {verdict['at most']:g}",
            f"{verdict['median']:g}",
            f"{verdict['low']:g} to {verdict['high']:g}",
        )
    return shown


@click.command()
@click.option("--quick", is_flag=True, help="Run one round, as a trial.")
@click.option("--rounds", default=ROUNDS, show_default=True)
@click.option("--contestants", default=",".join(CONTESTANTS), show_default=True)
@click.option("--only", default="", help="Run only the cases whose names start with this.")
@click.option("--json", "file", type=click.Path(path_type=Path), help="Also write the figures to this file.")
def main(quick: bool, rounds: int, contestants: str, only: str, file: Path | None) -> None:
    """Measure gale and other load balancers in turn, in the same lab."""
    console = Console(width=140)
    records = Records()
    rounds = 1 if quick else rounds
    try:
        packages.install()
        measure(records, contestants.split(","), only, rounds, SECONDS, console.print)
        offloads.measure(records, contestants.split(","), only, rounds, SECONDS, console.print)
    except GaleError as error:
        raise click.ClickException(str(error)) from error
    verdicts = [verdict for aim in aims() if (verdict := aim.evaluate(records))]
    console.print(table(records.all()))
    console.print(aims_table(verdicts))
    if file:
        machine = about("python -m bench.traffic", versions())
        file.write_text(json.dumps({"about": machine, "results": records.all(), "aims": verdicts}, indent=1) + "\n")


if __name__ == "__main__":
    main()
