"""Formats the results in bench/results/ as the Markdown tables of the documents. It does no I/O."""

import re
from collections.abc import Iterable, Mapping, Sequence
from decimal import Decimal
from typing import Any

from bench.clusters import GALE, HAPROXY
from bench.idle import CLUSTER_ROWS, MAPS
from bench.packet import FLOWS, MODES, RANDOM_READ, SHUFFLED

Figure = Mapping[str, Any]

TRIAL = "**Only a trial: the run was shortened, or the machine was busy.**"
STEADY = re.compile(r"(%|MB|Mbit)$|÷")
"""STEADY matches the labels of figures that hardly depend on the machine's speed: shares, sizes and ratios."""
PACKETS = (
    *((mode, "established", f"{mode}, to the node") for mode in MODES),
    ("l4", SHUFFLED, "l4, to the node, flows in random order"),
    ("l4", RANDOM_READ, "one random read of the flow table, without gale"),
    ("l4", "back to the client", "l4, to the client in TC"),
    ("l4", "back, verified by the card", "l4, to the client in TC, checksum verified by the network card"),
    ("l4", "new", "l4, first packet of a flow"),
    ("l4", "no service", "l4, to no service"),
)
CONTROL = {
    ("commit on the leader", "p50_ms"): "commit, median, ms",
    ("commit on the leader", "p99_ms"): "commit, p99, ms",
    ("commands", "per_s"): "commands per second",
    ("next commit", "median_ms"): "leader's crash to the next commit, median, ms",
    ("next commit", "most_ms"): "leader's crash to the next commit, worst, ms",
    ("removal, checks_timeout 1s", "most_ms"): "last check of a node to its removal, `checks_timeout` 1 s, worst, ms",
    ("snapshot", "megabytes"): "snapshot of the largest cluster, MB",
    ("start from the snapshot", "seconds"): "start from that snapshot, s",
}


def grid(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [head, ["---"] * len(head), *rows]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines) + "\n"


def short(value: float, *labels: str) -> str:
    """Format a number with as many digits as its noise allows. `labels` are those of its row and its column.

    An int is a count or a setting, and is exact. A float is a measurement. Times and rates vary by a fifth between
    rounds, so they get two significant digits. A figure with a STEADY label gets three, but at most two decimals.
    """
    if isinstance(value, int):
        return f"{value:,}"
    steady = any(STEADY.search(label) for label in labels)
    rounded = f"{round(value, 2):.3g}" if steady else f"{value:.2g}"
    return f"{Decimal(rounded):,f}"


def machines(abouts: Mapping[str, Figure]) -> str:
    """Return a table that lists each machine once, with the benchmarks that ran on it."""
    parts: dict[str, list[str]] = {}
    versions: dict[str, str] = {}
    for part, about in abouts.items():
        machine = f"{about['machine']}, Linux {about['kernel']}, {about['system']}, {about['date']}"
        parts.setdefault(machine, []).append(part)
        versions |= about["versions"]
    rows = [[", ".join(names), machine] for machine, names in parts.items()]
    software = ", ".join(f"{name} {version}" for name, version in versions.items())
    return f"{grid(['benchmarks', 'machine and date'], rows)}\nSoftware: {software}.\n"


def packets(figures: Sequence[Figure]) -> str:
    """Return the packet costs for TCP over IPv4, by the number of concurrent flows. New flows have no such number."""
    costs = {
        (record["mode"], record["case"], record["flows"]): record
        for record in figures
        if (record["ip"], record["protocol"]) == (4, "tcp")
    }

    def cell(mode: str, case: str, flows: int) -> str:
        cost = costs.get((mode, case, flows)) or (costs.get((mode, case, 0)) if flows == 1 else None)
        return short(float(cost["ns"])) if cost else ""

    rows = ([label, *(cell(mode, case, flows) for flows in FLOWS)] for mode, case, label in PACKETS)
    return grid(
        ["nanoseconds per packet", *(f"{flows:,} flows" if flows > 1 else "one flow" for flows in FLOWS)],
        (row for row in rows if any(row[1:])),
    )


def idle(figures: Mapping[str, Figure]) -> str:
    """Return one table for the daemons and one for gale-ctl, whose rows have other columns."""
    commands = {name: row for name, row in figures.items() if name.startswith("gale-ctl")}
    daemons = {name: row for name, row in figures.items() if name not in commands}
    ours, theirs = figures[CLUSTER_ROWS[GALE]], figures[CLUSTER_ROWS[HAPROXY]]
    daemons["gale ÷ HAProxy, means of three"] = {key: short(ours[key] / theirs[key]) for key in ours if key != MAPS}
    return by_row([daemons, commands])


def control(figures: Mapping[str, Mapping[str, float]]) -> str:
    return by_row({label: {"measured": figures[case][name]} for (case, name), label in CONTROL.items()})


def by_row(figures: Mapping[str, Figure] | list[Mapping[str, Figure]]) -> str:
    """Return a table from rows of named cells, which are numbers or text. A list gives several tables."""
    if isinstance(figures, list):
        return "\n".join(map(by_row, figures))
    columns = dict.fromkeys(key for row in figures.values() for key in row)
    rows = ([name, *(_cell(row.get(key), name, key) for key in columns)] for name, row in figures.items())
    return grid(["", *columns], rows)


def _cell(value: float | str | None, *labels: str) -> str:
    return short(value, *labels) if isinstance(value, int | float) else value or ""


def origin(part: str, result: Figure) -> str:
    """Return the line below a table, which says how it was measured and on which version of gale."""
    about = result["about"]
    rounds = result.get("rounds")
    words = [f"`python -m bench {part}`"]
    if rounds:
        words.append("1 round" if rounds == 1 else f"{rounds} rounds")
    line = f"{', '.join(words)}, version {about['version']}."
    return f"{line} {TRIAL}" if about.get("trial") else line
