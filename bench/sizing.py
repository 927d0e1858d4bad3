"""Builds the tables in docs/PERFORMANCE.md that show what a load balancer needs for its number of nodes."""

from collections.abc import Mapping
from typing import Any

from bench.check_costs import MANY_TIMEOUT_S
from bench.scale import checks_timeout_s
from bench.tables import grid, origin, short

AGENTLESS = {
    "nodes": "nodes",
    "cores": "cores",
    "resident_mb": "memory, MB",
    "removed_ms": "time to remove a dead node, median, ms",
    "removed_most_ms": "worst, ms",
    "deaths": "nodes killed",
}
FIGURES = "checks each second", "CPU", "resident"


def sizing(results: Mapping[str, Any]) -> str:
    """Return the table for nodes with gale-node."""
    measured = {(record["nodes"], record["figure"]): record["median"] for record in results["scale"]["results"]}
    rows = [
        [nodes, checks_timeout_s(nodes), *(measured[nodes, figure] for figure in FIGURES)]
        for nodes in sorted({nodes for nodes, _ in measured})
    ]
    for case, values in results["control"]["results"].items():
        if "into one" in case:
            nodes = int(case.split()[0].replace(",", ""))
            rows.append([nodes, MANY_TIMEOUT_S, values["checks_per_s"], values["cores"], values["resident_mb"]])
    head = ["nodes", "`checks_timeout`, s", "checks per second", "cores", "memory, MB"]
    origins = f"{origin('scale', results['scale'])} For the last row: {origin('control', results['control'])}"
    return f"{grid(head, ([short(cell) for cell in row] for row in rows))}\n{origins}\n"


def agentless(measured: Mapping[str, float]) -> str:
    """Return the table for nodes without gale-node."""
    return grid(list(AGENTLESS.values()), [[short(measured[key]) for key in AGENTLESS]])
