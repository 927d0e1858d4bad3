"""Builds the tables in docs/PERFORMANCE.md that show what a load balancer needs for its number of nodes."""

from collections.abc import Mapping
from typing import Any

from bench.check_costs import MANY_CASE
from bench.control import target
from bench.scale import NOT_ROUTING, checks_timeout_s
from bench.tables import grid, origin, short

FIGURES = "checks each second", "CPU", "resident"
MANY_FIGURES = {
    "nodes": "nodes",
    "checks_timeout_s": "`checks_timeout`, s",
    "checks_per_s": "checks per second",
    "cores": "cores",
    "resident_mb": "memory, MB",
    "not_routing": "nodes without traffic",
}


def sizing(results: Mapping[str, Any]) -> str:
    """Return the table for nodes with gale-node."""
    measured = {(record["nodes"], record["figure"]): record["median"] for record in results["scale"]["results"]}
    # Older results lack the last figure, because such a run ended without a result unless all nodes got traffic.
    rows = [
        [
            nodes,
            checks_timeout_s(nodes),
            *(measured[nodes, name] for name in FIGURES),
            measured.get((nodes, NOT_ROUTING), 0),
        ]
        for nodes in sorted({nodes for nodes, _ in measured})
    ]
    many = results["control"]["results"][MANY_CASE]
    rows.append([many[name] for name in MANY_FIGURES])
    origins = f"{origin('scale', results['scale'])} For the last row: {origin('control', results['control'])}"
    labels = list(MANY_FIGURES.values())
    table = grid(labels, (list(map(short, row, labels)) for row in rows))
    return f"{table}\n{origins}\n"


def sizing_aims(results: Mapping[str, Any]) -> str:
    """Return the paragraph that compares the last row of that table with its aims."""
    many = results["control"]["results"][MANY_CASE]
    return f"{_verdict(many)}{_floor(many)}\n"


def _verdict(many: Mapping[str, float]) -> str:
    """Return a sentence that says which aims the single load balancer with many nodes has missed."""
    labels = {
        "not_routing": "nodes without traffic",
        "cores": "cores",
        "resident_mb": "memory in MB",
        "check_us": "CPU time for each check in µs",
    }
    missed = [
        f"{label} ({short(many[name], label)}, and the aim is at most {short(aim)})"
        for name, label in labels.items()
        if (aim := target(MANY_CASE, name)) is not None and many[name] > aim
    ]
    return (
        f"The last row misses its aims for {', and for '.join(missed)}." if missed else "The last row reaches its aims."
    )


def _floor(many: Mapping[str, float]) -> str:
    """Return a sentence about the bare gRPC server, if it was measured and has served all nodes."""
    if many.get("floor_not_routing") != 0:
        return ""
    return (
        f" A bare gRPC server in Python, which only answers the same checks, needs {short(many['floor_check_us'])} µs"
        f" for each, and {short(many['floor_resident_mb'], 'MB')} MB."
    )
