"""Measures what clients notice of changes, through gale and through HAProxy: failed and slow requests."""

import json
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import click
from rich.console import Console

from bench import packages
from bench.about import about
from bench.contestants import versions
from bench.proxies import PORT, Proxies
from bench.records import Record, Records
from bench.scenarios import HOLDER_DIES, LOAD_BALANCER, Scenario, Setup, scenarios, wait_recovered
from bench.traffic import aims_table, table
from e2e.tools.clients import FlowFeed, keep_flows
from e2e.tools.flows import Broken
from gale.errors import GaleError, LabError
from gale.lab.clients.feed import TrafficFeed
from gale.lab.clients.request_stats import RequestCounts, sum_of
from gale.lab.cluster import Lab
from gale.lab.faults import Faults
from gale.lab.options import LabOptions
from gale.lab.topology import endpoint

ROUNDS, WINDOW_S = 2, 5.0
RATE, CONCURRENCY, KEPT = 200.0, 64, 60
MODES = ("l4", "l2")
PREFIX = "gale-change"


@dataclass(frozen=True, slots=True)
class Aim:
    """No more of a metric than `most` in any round."""

    case: str
    contestant: str
    metric: str
    most: float

    def evaluate(self, records: list[Record]) -> Record | None:
        for it in records:
            if (it["case"], it["contestant"], it["metric"]) == (self.case, self.contestant, self.metric):
                figures = {key: it[key] for key in ("median", "low", "high", "runs")}
                what = f"{self.contestant}: {self.metric}"
                return {
                    "case": self.case,
                    "aim": what,
                    "at most": self.most,
                    **figures,
                    "held": it["high"] <= self.most,
                }
        return None


def aims() -> list[Aim]:
    """What a dead node held is lost, and no more: no request later than it takes to miss the node's checks."""
    all_aims = []
    for scenario in (*scenarios(), HOLDER_DIES):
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
    """Of one contestant and one act; a tally lists a few failures only, so there is one for each short while.

    failed requests      of those on connections of their own
    last of them         when it was sent, after the change began: until then a dead node got requests
    slowest              of the requests that were answered
    broken connections   of those that are kept; `of living nodes`: whose node had not died
    """
    counts = sum_of(intervals)
    slowest = counts.percentile_ms(100)
    last = max((failure.started_s - began_s for it in intervals for failure in it.listed), default=0.0)
    return {
        "failed requests": ("", float(counts.failed)),
        "last failed request": ("s", max(0.0, last)),
        "p99": ("ms", counts.percentile_ms(99) or 0.0),
        "slowest": ("ms", slowest or 0.0),
        "broken connections": ("", float(len(broken))),
        "broken connections of living nodes": ("", float(sum(not dead or it.node != dead for it in broken))),
    }


def run_scenario(
    setup: Setup, endpoints: Mapping[str, str], scenario: Scenario
) -> dict[str, Mapping[str, tuple[str, float]]]:
    """One act, by contestant."""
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
            intervals = [it.endpoints[at] for it in load.samples.copy() if it.at_s - it.interval_s >= began_s]
            broken = [it for it in kept[name].broken if it.at_s >= began_s]
            by_contestant[name] = figures(intervals, broken, began_s, scenario.dead)
    scenario.after(setup)
    wait_recovered(setup)
    return by_contestant


def _wait_for_traffic(kept: Mapping[str, FlowFeed], load: TrafficFeed) -> None:
    """Until every connection is open, and requests have gone through everywhere."""
    deadline = time.monotonic() + 15
    while True:
        opened = {name: flows.last.alive if flows.last else 0 for name, flows in kept.items()}
        asked = {name: counts.ok for name, counts in load.totals.items()}
        if all(count == KEPT for count in opened.values()) and asked and all(asked.values()):
            return
        if time.monotonic() > deadline:
            raise LabError(f"not all connections are open, or not all requests are answered: {opened}, {asked}")
        time.sleep(0.02)


def measure_floating(records: Records, rounds: int, progress: Callable[[str], None]) -> None:
    """HAProxy has no such addresses. Each round has a lab of its own, in which the same load balancer begins."""
    lab = Lab(PREFIX)
    for number in range(rounds):
        progress(f"round {number + 1} of {rounds}: {HOLDER_DIES.name}")
        lab.down()
        try:
            lab.up(LabOptions(load_balancers=3, nodes=3, modes=MODES, floating=True, prefer=LOAD_BALANCER))
            lab.wait_routing(within_s=30)
            (at,) = lab.topology.endpoints
            host = at.rpartition(":")[0]
            endpoints = {f"gale {mode}": f"{host}:{lab.options.service(mode).port}" for mode in MODES}
            setup = Setup(lab, Faults(lab), Proxies(lab))
            for contestant, contestant_figures in run_scenario(setup, endpoints, HOLDER_DIES).items():
                records.add(HOLDER_DIES.name, contestant, contestant_figures)
        finally:
            lab.down()


def measure(records: Records, rounds: int, wanted: str, progress: Callable[[str], None]) -> None:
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
@click.option("--quick", is_flag=True, help="One round, for trying.")
@click.option("--rounds", default=ROUNDS, show_default=True)
@click.option("--only", default="", help="Acts whose names begin so.")
@click.option("--json", "file", type=click.Path(path_type=Path), help="Also write the figures there.")
def main(quick: bool, rounds: int, only: str, file: Path | None) -> None:
    """What clients notice of changes, through gale and through HAProxy."""
    console = Console(width=140)
    records = Records()
    try:
        packages.install()
        measure(records, 1 if quick else rounds, only, console.print)
        if HOLDER_DIES.name.startswith(only):
            measure_floating(records, 1 if quick else rounds, console.print)
    except GaleError as error:
        raise click.ClickException(str(error)) from error
    results = records.all()
    evaluate = [one for aim in aims() if (one := aim.evaluate(results))]
    console.print(table(results))
    console.print(aims_table(evaluate))
    if file:
        machine = about("python -m bench.change", versions())
        file.write_text(json.dumps({"about": machine, "results": results, "aims": evaluate}, indent=1) + "\n")


if __name__ == "__main__":
    main()
