"""Counts the l4 connections that are harmed by moves and failovers, with gale and with HAProxy and keepalived.

It runs the chaos test (e2e/chaos) with shorter connections and shorter pauses between the faults.
"""

import asyncio
import time
from collections.abc import Iterator
from pathlib import Path
from random import Random

import click

from bench.figures import report
from bench.keepalived_cluster import KeepalivedCluster
from e2e.chaos.cluster import Cluster, Setup, until
from e2e.chaos.faults import FAULTS, Injector
from e2e.chaos.harms import Kind
from e2e.chaos.records import Step, Timeline
from e2e.chaos.report import Result
from e2e.chaos.run import Schedule, examine, judge_connections, opening_connections, serving, shuffled_rounds
from e2e.chaos.services import SERVICES
from e2e.chaos.workload import ANSWER, REQUEST, Plans, Workload
from tests.support.about import ROOT

CONNECTIONS, MOVES = 500_000, 200
QUICK_SCALE = 0.02
RATE = 900
HUNG_AFTER_S = 30.0
"""A connection that is this old counts as hung, and is closed. Otherwise the hung ones would use up all descriptors."""
LEAKED_AFTER_S = 60.0
PRODUCTS = {"gale": Cluster, "HAProxy": KeepalivedCluster}
L4 = [service for service in SERVICES if service.mode == "l4" and service.protocol == "tcp"]
ROUND = (
    *("power", "kill", "pause", "restart", "cut_private", "cut_public", "move_then_power", "fail_back"),
    *["move"] * 8,
)
"""In a round, half of the moves are planned by an operator."""
PLANS: Plans = {
    "short": lambda random: [REQUEST, ANSWER],
    "download": lambda random: [REQUEST, *[Step("server", 0.3, 2_000)] * random.randint(1, 3)],
    "upload": lambda random: [REQUEST, *[Step("client", 0.3, 2_000)] * random.randint(1, 3), ANSWER],
    "idle": lambda random: [Step("client", random.uniform(0, 2), 200), ANSWER],
    "greeting": lambda random: [REQUEST, ANSWER],
    "slow": lambda random: [REQUEST, Step("server", random.uniform(0, 2), 2_000)],
    "half-close": lambda random: [REQUEST, Step("client", 0, 0), Step("server", random.uniform(0, 1), 2_000)],
}


async def close_hung_connections(workload: Workload) -> None:
    while True:
        await asyncio.sleep(1)
        workload.abandon(opened_before=time.time() - HUNG_AFTER_S)


async def cause_moves(injector: Injector, schedule: Schedule, connections: int, moves: int) -> None:
    """Spread the moves evenly over the connections. If the faults take longer, more connections are opened."""
    timeline = injector.cluster.timeline
    goal = len(injector.workload.connections) + connections

    async def connections_to_open() -> int:
        after_this_move = connections * max(0, moves - timeline.moves - 0.5) // moves
        return max(0, int(goal - after_this_move) - len(injector.workload.connections))

    for name in shuffled_rounds(schedule):
        await until(injector.cluster.missing_standbys)
        await until(connections_to_open, within_s=float("inf"), pause_s=0.05)
        if timeline.moves >= moves:
            return
        await FAULTS[name](injector)


async def measure(product: str, schedule: Schedule, scale: float, verbose: bool) -> dict[str, float]:
    timeline = Timeline(click.echo if verbose else lambda line: None)
    cluster = PRODUCTS[product]("gale-bench-chaos", Setup(), L4, timeline)
    folder = ROOT / "build" / "chaos" / f"bench-{product}"
    async with serving(cluster, folder) as workload:
        injector = Injector(cluster, workload, Random(schedule.seed), linger_s=0.5)
        closing = asyncio.create_task(close_hung_connections(workload))
        async with opening_connections(cluster, workload, schedule):
            await cause_moves(injector, schedule, round(CONNECTIONS * scale), max(1, round(MOVES * scale)))
        took_s = time.time() - timeline.start
        result = await (examine if product == "gale" else judge_connections)(injector, LEAKED_AFTER_S)
        closing.cancel()
    result.save(folder, most=1_000)
    click.echo(f"{product}: {result.summary()}\nThe report and logs are in {folder}.")
    return figures(result, took_s, has_flows=product == "gale")


def figures(result: Result, took_s: float, has_flows: bool) -> dict[str, float]:
    wrong_data = (Kind.REPEATED, Kind.FOREIGN, Kind.WRONG_BYTES, Kind.WRONG_PROXY_HEADER)
    row = {
        "connections": len(result.connections),
        "moves and failovers": result.timeline.moves,
        "duration, s": round(took_s),
        "connections that hung": result.count(Kind.HUNG),
        "connections that were reset": result.count(Kind.RESET),
        "connections left open at the server": result.count(Kind.LEFT_OPEN),
        "connections with wrong, repeated or foreign data": sum(map(result.count, wrong_data)),
    }
    if has_flows:
        row["leaked flows a minute later"] = result.count(Kind.LEAKED_FLOW)
        row["wrong log records"] = result.count(Kind.WRONG_LOG)
    return row


@click.command(help=__doc__)
@click.option("--scale", default=1.0, help=f"Run this fraction of {CONNECTIONS:,} connections and {MOVES} moves.")
@click.option("--quick", is_flag=True, help=f"The same as --scale {QUICK_SCALE}.")
@click.option("--rate", default=RATE, show_default=True, help="New connections a second.")
@click.option("--seed", default=1, show_default=True, help="This fixes the order of the faults.")
@click.option("--only", type=click.Choice(list(PRODUCTS)), help="Measure only this product.")
@click.option("--verbose", is_flag=True, help="Print every fault and move.")
@click.option("--json", "file", type=click.Path(path_type=Path), help="Also write the figures to this file.")
def main(scale: float, quick: bool, rate: int, seed: int, only: str | None, verbose: bool, file: Path | None) -> None:
    schedule = Schedule(seed, float("inf"), ROUND, rate, plans=PLANS)

    async def measure_all() -> dict[str, dict[str, float]]:
        rows: dict[str, dict[str, float]] = {}
        for product in [only] if only else PRODUCTS:
            for label, value in (await measure(product, schedule, QUICK_SCALE if quick else scale, verbose)).items():
                rows.setdefault(label, {})[product] = value
        return rows

    def parts() -> Iterator[dict[str, dict[str, float]]]:
        yield asyncio.run(measure_all())

    report(parts(), file)


if __name__ == "__main__":
    main()
