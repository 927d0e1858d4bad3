"""Measure how much traffic one core of gale, nftables, HAProxy, nginx and a bare XDP forwarder can carry.

Run it as root on a quiet machine with two cores or more. A figure with † is extrapolated, because the contestant's core
was not full. `python -m bench capacity` runs it with the defaults, and stores the result.
"""

import json
import signal
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path

import click

from bench import packages
from bench.capacity import lasting, summary
from bench.capacity.cases import CASES, CONTESTANTS, GALE, LASTING
from bench.capacity.cluster import Gale
from bench.capacity.results import Results, Rounds
from bench.capacity.testbed import Testbed, built_testbed
from bench.capacity.turns import measure_case
from gale.errors import GaleError
from tests.support.labs import lab_prefix

ROUNDS, SECONDS = 5, 0.8
QUICK_SECONDS = 0.3


def chosen(text: str, known: Sequence[str]) -> list[str]:
    """Return the names in a list with commas, or all if it is empty. A name's first word is enough, in any case."""
    by_word = {name.split()[0].lower(): name for name in known}
    words = [word.split()[0].lower() for word in text.split(",") if word.strip()] or list(by_word)
    if unknown := [word for word in words if word not in by_word]:
        raise click.BadParameter(f"there is no {', '.join(unknown)}: choose from {', '.join(by_word)}")
    return [name for word, name in by_word.items() if word in words]


def measure(testbed: Testbed, cases: Sequence[str], rounds: int, seconds: float, lasting_rate: int) -> Results:
    """Measure the cases in their usual order, and print each one's turns when it is done."""
    measured: dict[str, Rounds] = {}
    for name, case in CASES.items():
        if name in cases and (turns := measure_case(testbed, case, rounds, seconds)):
            measured[name] = turns
            _print_turns(name, turns)
    gale = testbed.contestants.get(GALE)
    if LASTING in cases and isinstance(gale, Gale):
        return Results(measured, *lasting.measure_lasting(testbed, gale, rounds, lasting_rate))
    return Results(measured)


def _print_turns(case: str, rounds: Rounds) -> None:
    for name, turns in rounds.items():
        figures = "  ".join(f"{turn.per_core:9.3g} at {turn.load:4.0%}" for turn in turns)
        click.echo(f"{case:14}{name:9}{figures}")
        for number, turn in enumerate(turns, 1):
            for incident in turn.incidents:
                click.echo(f"{'':14}round {number}: {incident}")


def _print_tables(results: Results) -> None:
    tables = [summary.capacities(results), summary.comparison(results)] if results.cases else []
    if results.lasting:
        tables.append(summary.lasting(results))
    click.echo("\n".join(["", *tables, summary.incidents(results)]).replace("**", ""))


@click.command(help=__doc__)
@click.option("--cases", default="", help=f"Run only these, with commas between them: {', '.join([*CASES, LASTING])}.")
@click.option("--contestants", default="", help="Run only these: gale, nftables, haproxy, nginx, bare.")
@click.option("--rounds", type=click.IntRange(1), default=ROUNDS, show_default=True)
@click.option(
    "--seconds", type=click.FloatRange(0.1), default=SECONDS, show_default=True, help="Measure a turn this long."
)
@click.option(
    "--lasting-rate",
    type=click.IntRange(1),
    default=lasting.RATE,
    show_default=True,
    help="Open this many lasting connections a second.",
)
@click.option("--gale", "source", default="", help="Run gale's daemons from this checkout or revision.")
@click.option(
    "--hook", type=click.Choice(["xdp", "tc"]), default="xdp", show_default=True, help="Run gale in this hook."
)
@click.option("--prefix", default="", help="Give the lab this name, instead of one that no other run uses.")
@click.option("--quick", is_flag=True, help="Run one short round, as a trial.")
@click.option("--json", "file", type=click.Path(path_type=Path), help="Also write every turn to this file.")
def main(
    *,
    cases: str,
    contestants: str,
    rounds: int,
    seconds: float,
    lasting_rate: int,
    source: str,
    hook: str,
    prefix: str,
    quick: bool,
    file: Path | None,
) -> None:
    case_names, names = chosen(cases, [*CASES, LASTING]), chosen(contestants, CONTESTANTS)
    if quick:
        rounds, seconds = 1, QUICK_SECONDS
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # The lab is then removed, as after Ctrl-C.
    try:
        packages.install()
        with built_testbed(prefix or lab_prefix("gale-capacity"), names, hook, source) as testbed:
            results = measure(testbed, case_names, rounds, seconds, lasting_rate)
    except GaleError as error:
        raise click.ClickException(str(error)) from error
    _print_tables(results)
    if file:
        stored = {"about": {"versions": packages.versions()}, "results": asdict(results), "rounds": rounds}
        file.write_text(json.dumps(stored, indent=1) + "\n")


if __name__ == "__main__":
    main()
