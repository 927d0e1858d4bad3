"""Runs steady loads for longer than gale's timers, through gale, nginx and nftables, and counts what is lost.

With gale, a move of the address and a power cut follow. The exit code is 1 if this tree's gale fails more than 1 in
10,000 requests that were not in flight then, gives an answer to the wrong client, or moves the address by itself.

Each GROUP is a list of workloads that run side by side, such as dns-2,tcp. Write tcp=4000 for another rate.
The numbers 1 to 4 stand for the default groups.
"""

import json
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

import click

from bench import packages
from bench.sustained.measurement import CLUSTER_SIZES, Plan, measure
from bench.sustained.outcomes import Run, violations
from bench.sustained.rivals import RIVALS
from bench.sustained.workloads import FASTER_GROUPS, GROUPS, NGINX_GROUPS, WORKLOADS, Workload
from gale.errors import GaleError
from tests.support.released import COMMITS

PRODUCTS = *CLUSTER_SIZES, *RIVALS
NUMBERED_GROUPS = {str(number): group for number, group in enumerate(GROUPS, 1)}
GALE_S, RIVAL_S, FASTER_S, QUICK_S = 600, 100, 30, 5


def parse_group(group: str, scale: float) -> dict[str, Workload]:
    workloads = {}
    for word in NUMBERED_GROUPS.get(group, group).split(","):
        name, _, rate = word.partition("=")
        if name not in WORKLOADS or (rate and not rate.isdecimal()):
            raise click.UsageError(f"{word!r} is not NAME or NAME=RATE; the names are {', '.join(WORKLOADS)}")
        workloads[name] = replace(WORKLOADS[name], rate=max(1, round(scale * int(rate or WORKLOADS[name].rate))))
    return workloads


def loads(
    products: Sequence[str], groups: Sequence[str], scales: Sequence[float]
) -> Iterator[tuple[str, dict[str, Workload]]]:
    """Yield the product and the workloads of each run."""
    for product in products:
        for group in groups or (NGINX_GROUPS if product == "nginx" else GROUPS):
            for scale in scales:
                yield product, parse_group(group, scale)


def show(run: Run) -> None:
    for name, row in run["workloads"].items():
        click.echo(f"{name}, {row['rate']:,} a second: {sum(row['foreign_by_s'].values()):,} foreign answers")
        for phase, counts in row["phases"].items():
            click.echo(f"  {phase}: {json.dumps({key: value for key, value in counts.items() if value})}")
    for phase, machines in run["counters"].items():
        for name, counts in machines.items():
            click.echo(f"{phase}, {name}: {json.dumps(counts)}")
    for problem in run.get("problems", ()):
        click.echo(f"problem at {problem['at_s']} s: {problem['text']}")
    click.echo(f"packets lost in full queues: {json.dumps(run['overflows'])}")


@click.command(help=__doc__, epilog=f"The workloads are {', '.join(WORKLOADS)}.")
@click.argument("groups", nargs=-1, metavar="[GROUP]...")
@click.option("--product", "products", type=click.Choice(PRODUCTS), multiple=True, help="Measure only this product.")
@click.option("--release", type=click.Choice(list(COMMITS)), help="Measure this release of gale, 0.6.0 or later.")
@click.option("--seconds", type=click.IntRange(1, 7_000), help=f"By default {GALE_S} for gale, and else {RIVAL_S}.")
@click.option("--events/--no-events", default=True, help="End gale's runs with a move and a power cut.")
@click.option("--scale", "scales", type=float, multiple=True, help="Multiply the rates. Repeat it to find the limit.")
@click.option("--flows", type=int, default=0, help="Set forwarding.flows, so that more workloads fit side by side.")
@click.option("--quick", is_flag=True, help="Run for a few seconds, without events.")
@click.option("--json", "file", type=click.Path(path_type=Path), help="Also write the figures to this file.")
def main(
    *,
    groups: tuple[str, ...],
    products: tuple[str, ...],
    release: str | None,
    seconds: int | None,
    events: bool,
    scales: tuple[float, ...],
    flows: int,
    quick: bool,
    file: Path | None,
) -> None:
    plans = []
    for product, workloads in loads(products or PRODUCTS, groups, scales or (1,)):
        steady_s = QUICK_S if quick else seconds or (RIVAL_S if product in RIVALS else GALE_S)
        plans.append(Plan(product, workloads, steady_s, events and not quick, release or "", flows))
    judged = [plan for plan in plans if plan.product in CLUSTER_SIZES and not release]
    if not (groups or products or release or quick):
        plans += [Plan("three", parse_group(group, 1), FASTER_S) for group in FASTER_GROUPS]
    runs, failed_runs = [], 0
    try:
        packages.install()
        for plan in plans:
            click.echo(f"--- {plan.product}: {', '.join(plan.workloads)}")
            runs.append(run := measure(plan))
            show(run)
            for violation in violations(run):
                click.echo(f"over the limit: {violation}")
            failed_runs += plan in judged and any(violations(run))
            if file:
                file.write_text(json.dumps({"results": runs}, indent=1) + "\n")
    except GaleError as error:
        raise click.ClickException(str(error)) from error
    if failed_runs:
        raise click.ClickException(f"gale was over a limit in {failed_runs} of the runs above")


if __name__ == "__main__":
    main()
