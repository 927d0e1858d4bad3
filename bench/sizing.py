"""Builds the table in docs/PERFORMANCE.md that shows what a load balancer needs for its number of nodes."""

from collections.abc import Mapping
from typing import Any

from bench.check_costs import MANY_CASE
from bench.scale import NOT_ROUTING, checks_timeout_s
from bench.tables import grid, origin, short

FIGURES = "checks each second", "CPU", "resident"
MANY_FIGURES = {
    "nodes": "nodes",
    "checks_timeout_s": "`checks_timeout`, s",
    "checks_per_s": "checks per second",
    "cores": "cores",
    "resident_mb": "memory, MB",
}


def sizing(results: Mapping[str, Any]) -> str:
    """Return the table for nodes with gale-node. It has only the sizes at which every node was healthy."""
    measured = {(record["nodes"], record["figure"]): record["median"] for record in results["scale"]["results"]}
    rows = [
        [nodes, checks_timeout_s(nodes), *(measured[nodes, name] for name in FIGURES)]
        for nodes in sorted({nodes for nodes, _ in measured})
        if not measured[nodes, NOT_ROUTING]
    ]
    origins = origin("scale", results["scale"])
    many = results["control"]["results"][MANY_CASE]
    if not many["not_routing"]:
        rows.append([many[name] for name in MANY_FIGURES])
        origins += f" In the last row, the nodes report to one load balancer: {origin('control', results['control'])}"
    labels = list(MANY_FIGURES.values())
    table = grid(labels, (list(map(short, row, labels)) for row in rows))
    return f"{table}\n{origins}\n"
