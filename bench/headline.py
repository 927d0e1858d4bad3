"""Builds the table in README.md, which shows beside the chart where gale is behind its rivals."""

from collections.abc import Iterator, Mapping
from typing import Any

from bench import failover, idle
from bench.capacity.cases import BARE, CASES, GALE, HAPROXY
from bench.capacity.results import Results, ratio
from bench.tables import TRIAL, grid, short

PARTS = ("capacity", "failover", "idle")


def headline(results: Mapping[str, Any]) -> str:
    """Return the table, and a line about capacity. The table's corner names the versions that were measured."""
    machines = [results["idle"]["results"][idle.CLUSTER_ROWS[product]] for product in (GALE, HAPROXY)]
    event = results["failover"]["results"][failover.TWO_DIE]
    figures = {
        "an idle machine's share of a core": ("%", [machine[idle.CPU] for machine in machines]),
        "its memory, with the kernel's tables": ("MB", [row[idle.RESIDENT] + row[idle.MAPS] for row in machines]),
        "the pause if two of three machines die": (
            "s",
            [event[failover.column(product, failover.PAUSE)] for product in (GALE, HAPROXY)],
        ),
    }
    rows = [
        [label, f"{short(float(ours))} {unit}", f"{short(float(theirs))} {unit}", short(ours / theirs)]
        for label, (unit, (ours, theirs)) in figures.items()
    ]
    abouts = [results[part]["about"] for part in PARTS]
    versions = " and ".join(sorted({about["version"] for about in abouts}))
    table = grid(
        [f"where gale is behind, measured with {versions}", "gale", "HAProxy with keepalived", "gale ÷ HAProxy"], rows
    )
    behind = "; ".join(_cases_behind(Results.from_stored(results["capacity"]["results"])))
    line = f"One core of gale also carries less in these cases: {behind}." if behind else ""
    notes = " ".join(filter(None, [line, TRIAL * any(about.get("trial", False) for about in abouts)]))
    return f"{table}\n{notes}\n" if notes else table


def _cases_behind(results: Results) -> Iterator[str]:
    """Yield each case in which another load balancer carries more. The bare forwarder is none."""
    for case, rounds in results.cases.items():
        for rival in (name for name in rounds if name not in (GALE, BARE)):
            spread = ratio(rounds[GALE], rounds[rival])
            if spread and round(spread.median, 2) < 1:
                yield f"{CASES[case].label}, {short(spread.median)} times as much as {rival}"
