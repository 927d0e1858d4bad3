"""Builds the table in README.md, which repeats the main figures of the manual for the recommended cluster."""

from collections.abc import Mapping, Sequence
from typing import Any

from bench import cpu, failover, idle
from bench.clusters import CLUSTERS
from bench.tables import TRIAL, grid, short

PARTS = ("failover", "cpu", "idle")
EVENTS = {
    "**connections lost, and the longest pause,** when the active machine dies": (failover.DIES,),
    "the same with only two machines": (failover.PARTNER_DIES,),
    "when its program crashes": (failover.CRASHES,),
    "when its program is restarted (HAProxy: a seamless reload)": (failover.RESTARTS,),
    "when all three are upgraded (HAProxy: a seamless reload)": (failover.UPGRADED,),
    "when the address is moved, as before a reboot": (failover.MOVED,),
}
"""EVENTS maps the label of a row to the events of bench/failover.py that it shows the worst of."""
COSTS = {
    "**CPU time of all three machines** for a request on an open connection": ("requests, kept", "µs"),
    "for a new connection with one request": ("requests, one per request", "µs"),
    "for an upload": ("bulk to the node, 1 stream", "ms per GB"),
}
"""COSTS maps the label of a row to its case in bench/cpu.py, and its unit."""
RATE = "**requests a second** on open connections, which the clients and servers limit"
IDLE = "**an idle load balancer:** share of a core, and memory including the kernel's tables"


def headline(results: Mapping[str, Any]) -> str:
    """Return the table. Its corner names the version of gale that was measured."""
    events, costs, idle_costs = (results[part]["results"] for part in PARTS)
    rows = []
    for label, names in EVENTS.items():
        rows.append([label, *(_harm([events[name] for name in names], product) for product in CLUSTERS)])
    for label, (case, unit) in COSTS.items():
        rows.append([label, *(f"{short(float(costs[cpu.CASES[case]][product]))} {unit}" for product in CLUSTERS)])
    _, rate_row = cpu.RATES["requests, kept"]
    rows.append([RATE, *(short(float(costs[rate_row][product])) for product in CLUSTERS)])
    rows.append([IDLE, *(_idle_cost(idle_costs[idle.CLUSTER_ROWS[product]]) for product in CLUSTERS)])
    abouts = [results[part]["about"] for part in PARTS]
    version, cost_versions = abouts[0]["version"], " and ".join(sorted({about["version"] for about in abouts[1:]}))
    corner = f"version {version}" if cost_versions == version else f"failovers of {version}, costs of {cost_versions}"
    text = grid([f"{corner}, on a virtual machine", "gale", "HAProxy with keepalived"], rows)
    return f"{text}\n{TRIAL}\n" if any(about.get("trial") for about in abouts) else text


def _idle_cost(machine: Mapping[str, float]) -> str:
    return f"{short(float(machine[idle.CPU]))} %, {short(float(machine[idle.RESIDENT] + machine[idle.MAPS]))} MB"


def _harm(events: Sequence[Mapping[str, float]], product: str) -> str:
    broken, pause_s = (
        max(event.get(failover.column(product, figure), 0) for event in events)
        for figure in (failover.BROKEN, failover.PAUSE)
    )
    return f"{short(float(broken), failover.BROKEN)} % lost, {short(float(pause_s))} s"
