"""Measures what clients notice of failures and changes, through gale and HAProxy: failed and slow requests."""

import json
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import click
from rich.console import Console

from bench import packages
from bench.contestants import versions
from bench.proxies import PORT, Proxies
from bench.records import Record, Records
from bench.scenarios import Scenario, Setup, scenarios, wait_recovered
from bench.traffic import aims_table, table
from gale.errors import GaleError, LabError
from gale_lab.clients.feed import TrafficFeed
from gale_lab.clients.request_stats import RequestCounts, sum_of
from gale_lab.cluster import Lab
from gale_lab.faults import Faults
from gale_lab.options import LabOptions
from gale_lab.topology import endpoint
from tests.support.about import about
from tests.support.clients import FlowFeed, keep_flows
from tests.support.flows import Broken

ROUNDS, WINDOW_S = 2, 5.0
RATE, CONCURRENCY, KEPT = 200.0, 64, 60
MODES = ("l4", "l2")
PREFIX = "gale-change"


@dataclass(frozen=True, slots=True)
class Aim:
    """An Aim is a target for one metric, which must not exceed `most` in any round."""

    case: str
    contestant: str
    metric: str
    most: float

    def evaluate(self, records: list[Record]) -> Record | None:
        """Compare the results with this aim. Return None if the metric was not measured."""
        for record in records:
            if (record["case"], record["contestant"], record["metric"]) == (self.case, self.contestant, self.metric):
                figures = {key: record[key] for key in ("median", "low", "high", "runs")}
                what = f"{self.contestant}: {self.metric}"
                return {
                    "case": self.case,
                    "aim": what,
                    "at most": self.most,
                    **figures,
                    "held": record["high"] <= self.most,
                }
        return None


def aims() -> list[Aim]:
    """Return gale's aims.

    Clients may lose only a dead node's own connections, and the requests that are sent before its checks time out.
    """
    all_aims = []
    for scenario in scenarios():
        for mode in MODES:
            contestant = f"gale {mode}"
            if scenario.dead:
                all_aims.append(Aim(scenario.name, contestant, "last failed request", 1.2))
            else:
                all_aims.append(Aim(scenario.name, contestant, "failed requests", 0))
            all_aims.append(Aim(scenario.name, contestant, "broken connections of living nodes", 0))
    return all_aims


def figures(
    intervals: Sequence[RequestCounts], broken: Sequence[Broken], began_s: float, dead: str
) -> Mapping[str, tuple[str, float]]:
    """Compute the figures of one contestant in one scenario.

    The counts come per interval, because each RequestCounts lists only a few failures individually.

    - Failed requests are counted among those that open their own connection.
    - The last failed request is given by when it was sent, relative to the start of the scenario. Until then, a dead
      node still received requests.
    - The slowest request is the slowest that got a response.
    - Broken connections are counted among the long-lived ones. "Of living nodes" leaves out those of the dead node.
    """
    counts = sum_of(intervals)
    slowest = counts.percentile_ms(100)
    last = max((failure.started_s - began_s for part in intervals for failure in part.listed), default=0.0)
    return {
        "failed requests": ("", float(counts.failed)),
        "last failed request": ("s", max(0.0, last)),
        "p99": ("ms", counts.percentile_ms(99) or 0.0),
        "slowest": ("ms", slowest or 0.0),
        "broken connections": ("", float(len(broken))),
        "broken connections of living nodes": ("", float(sum(not dead or flow.node != dead for flow in broken))),
    }


def run_scenario(
    setup: Setup, endpoints: Mapping[str, str], scenario: Scenario
) -> dict[str, Mapping[str, tuple[str, float]]]:
    """Run one scenario under traffic, wait for the lab to recover, and return the figures of each contestant."""
    scenario.before(setup)
    lab = setup.lab
    with ExitStack() as stack:
        kept = {name: stack.enter_context(keep_flows(lab, at, KEPT, interval_s=0.1)) for name, at in endpoints.items()}
        load = lab.traffic(list(endpoints.values()), rate=RATE, concurrency=CONCURRENCY, interval_s=0.1)
        stack.enter_context(load)
        _wait_for_traffic(kept, load)
        began_s = time.monotonic()
        scenario.trigger(setup)
        time.sleep(max(0.0, began_s + WINDOW_S - time.monotonic()))
        by_contestant = {}
        for name, at in endpoints.items():
            samples = [sample for sample in load.samples.copy() if sample.at_s - sample.interval_s >= began_s]
            intervals = [sample.endpoints[at] for sample in samples]
            broken = [flow for flow in kept[name].broken if flow.at_s >= began_s]
            by_contestant[name] = figures(intervals, broken, began_s, scenario.dead)
            if failures := sum_of(intervals).failures:
                click.echo(f"{name}: failed requests by kind: {dict(failures)}")
    scenario.after(setup)
    wait_recovered(setup)
    return by_contestant


def _wait_for_traffic(kept: Mapping[str, FlowFeed], load: TrafficFeed) -> None:
    """Wait until every long-lived connection is open, and every endpoint has served a request."""
    deadline = time.monotonic() + 15
    while True:
        opened = {name: flows.last.alive if flows.last else 0 for name, flows in kept.items()}
        served = {name: counts.ok for name, counts in load.totals.items()}
        if all(count == KEPT for count in opened.values()) and served and all(served.values()):
            return
        if time.monotonic() > deadline:
            raise LabError(f"not all connections are open, or not all requests are answered: {opened}, {served}")
        time.sleep(0.02)


def measure(records: Records, rounds: int, wanted: str, progress: Callable[[str], None]) -> None:
    """Measure the scenarios whose names start with `wanted`, with gale and HAProxy side by side."""
    lab = Lab(PREFIX)
    lab.down()
    try:
        lab.up(LabOptions(load_balancers=3, nodes=3, modes=MODES, virtual=True))
        setup = Setup(lab, Faults(lab), Proxies(lab))
        lab.wait_routing(within_s=30)
        for lb in lab.topology.lbs:
            setup.proxies.start(lb.name)
        wait_recovered(setup)
        first = lab.topology.lbs[0]
        endpoints = {f"gale {mode}": endpoint(first, lab.options.service(mode).port) for mode in MODES}
        endpoints["HAProxy"] = endpoint(first, PORT)
        for number in range(rounds):
            for scenario in scenarios():
                if scenario.name.startswith(wanted):
                    progress(f"round {number + 1} of {rounds}: {scenario.name}")
                    for contestant, contestant_figures in run_scenario(setup, endpoints, scenario).items():
                        records.add(scenario.name, contestant, contestant_figures)
    finally:
        lab.down()


@click.command()
@click.option("--quick", is_flag=True, help="Run one round, as a trial.")
@click.option("--rounds", default=ROUNDS, show_default=True)
@click.option("--only", default="", help="Run only the scenarios whose names start with this.")
@click.option("--json", "file", type=click.Path(path_type=Path), help="Also write the figures to this file.")
def main(quick: bool, rounds: int, only: str, file: Path | None) -> None:
    """Measure what clients notice of failures and changes, through gale and through HAProxy."""
    console = Console(width=140)
    records = Records()
    try:
        packages.install()
        measure(records, 1 if quick else rounds, only, console.print)
    except GaleError as error:
        raise click.ClickException(str(error)) from error
    results = records.all()
    verdicts = [verdict for aim in aims() if (verdict := aim.evaluate(results))]
    console.print(table(results))
    console.print(aims_table(verdicts))
    if file:
        machine = about("python -m bench.change", versions())
        file.write_text(json.dumps({"about": machine, "results": results, "aims": verdicts}, indent=1) + "\n")


if __name__ == "__main__":
    main()
