"""Lays out nodes, counters and explanations as tables.

The functions take the same dictionaries that `-o json` prints, so scripts can read everything that people see.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from rich.markup import escape
from rich.table import Column, Table

from gale.cli.rates import summed
from gale.core.status.terms import EJECTED, FAILED, FAILING, HEALTHY, UNREACHABLE, members_text, node_state, shown_state

UNKNOWN_NAMES_MAX = 10
STATE_STYLES = {
    "healthy": "green",
    "backup": "cyan",
    "ejected": "red",
    "failing": "red",
    "joining": "cyan",
    "draining": "yellow",
    "failed": "red",
    "banned": "bold red",
    "left": "dim",
}
AGENT = "gale-node"


def node_table(status: Mapping[str, Any]) -> Table:
    """Lay out the nodes. The columns after the checks appear only if a node has something to show in them."""
    nodes = status["nodes"]
    running = [lb["address"] for lb in status["load_balancers"] if lb["role"] != UNREACHABLE or lb["in_contact"]]
    optional = {"checked_by": ("", AGENT), "fails": (0,), "banned_until": (None,), "reason": ("",)}
    keys = [key for key, usual in optional.items() if any(node[key] not in usual for node in nodes)]
    table = Table("node", "address", "state", "weight", "passes at", *(key.replace("_", " ") for key in keys), box=None)
    for node in nodes:
        passes = f"{sum(node['checks'].get(lb, 0) > 0 for lb in running)} of {len(running)}"
        cells = (node["id"], node["address"], in_colour(state_of(node)), weight_text(node), passes)
        table.add_row(*cells, *("" if node[key] is None else escape(str(node[key])) for key in keys))
    return table


def state_of(node: Mapping[str, Any]) -> str:
    """Return a node's state. A load balancer before 0.6 does not send it."""
    return str(node["state"] or node_state(node["phase"], node["failed_in"], node["drained"]))


def members_cell(states: Mapping[str, int], at_limit: int = 0) -> str:
    """Count a service's members in words and in colour. Those at their limit are counted in their states too."""
    full = f" [yellow]({at_limit:,} at {'its' if at_limit == 1 else 'their'} limit)[/]" if at_limit else ""
    style = "yellow" if any(map(states.get, (FAILED, EJECTED, FAILING))) else "green"
    return f"[{style if states[HEALTHY] else 'bold red'}]{members_text(states)}[/]{full}"


def weight_text(entry: Mapping[str, Any]) -> str:
    """Format the weight of a node or a member, and mark a backup."""
    if entry.get("priority", 0) > 1:
        return f"{entry['weight']}, backup with priority {entry['priority']}"
    return f"{entry['weight']}, backup" if entry.get("backup") else str(entry["weight"])


def in_colour(state: str) -> str:
    shown = shown_state(state)
    return f"[{STATE_STYLES.get(shown, 'yellow')}]{escape(shown)}[/]"


def verdict_table(parts: Sequence[Mapping[str, Any]]) -> Table:
    """Lay out the verdict counters, with a column for each load balancer that answered. Zero rows are left out."""
    answered = [part for part in parts if not part["error"]]
    right = [Column(name, justify="right") for name in (*(part["address"] for part in answered), "all", "a second")]
    table = Table("verdict", *right, box=None)
    for name, counted in summed(answered, "verdicts").items():
        if counted["packets"]:
            counts = [part["verdicts"].get(name, {"packets": 0})["packets"] for part in answered]
            rate = counted["per_s"]["packets"] if counted["per_s"] else None
            table.add_row(name, *map(str, counts), str(counted["packets"]), "" if rate is None else f"{rate:,.1f}")
    return table


def unknown_name_tables(parts: Sequence[Mapping[str, Any]]) -> list[Table]:
    """Lay out the most frequent server names that no service has. There is no table if clients have sent none."""
    counts = sum((Counter(part["unknown_names"]) for part in parts), Counter[str]())
    table = Table(Column("unknown server name", overflow="fold"), Column("resets", justify="right"), box=None)
    for name, count in counts.most_common(UNKNOWN_NAMES_MAX):
        table.add_row(escape(name), str(count))
    return [table] if counts else []


def lost_frame_tables(parts: Sequence[Mapping[str, Any]]) -> list[Table]:
    """Lay out the frames that interfaces have lost after gale's verdict. There is no table if there are none."""
    table = Table("load balancer", "interface", "cause", Column("lost frames", justify="right"), box=None)
    for part in parts:
        for key, count in part["lost_frames"].items():
            table.add_row(part["address"], *map(escape, key.split()), str(count))
    return [table] if table.row_count else []


def traffic_table(kind: str, parts: Sequence[Mapping[str, Any]]) -> Table:
    """Lay out the traffic by "service" or by "node", summed over all load balancers that answered."""
    columns = {"in_packets": "packets in", "in_bytes": "bytes in", "out_packets": "out", "out_bytes": "bytes out"}
    columns["flows"] = "new flows"
    table = Table(kind, *(Column(name, justify="right") for name in columns.values()), box=None)
    for name, counted in summed([part for part in parts if not part["error"]], f"{kind}s").items():
        rates = counted["per_s"]
        cells = [f"{counted[key]}" + (f" ({rates[key]:,.1f}/s)" if rates else "") for key in columns]
        table.add_row(escape(name), *cells)
    return table


def explanation_table(part: Mapping[str, Any]) -> Table:
    """Lay out what one load balancer would do with a packet."""
    table = Table(Column(part["address"], no_wrap=True), part["error"] or part["verdict"], box=None)
    if part["error"]:
        return table
    flow, node = part["flow"], part["node"]
    known = (
        f"{flow['state']}, last packet {flow['quiet_s']:.1f} s ago, the node sees port {flow['source_port']}"
        if flow
        else ""
    )
    place = "the first" if part["opening"] else "in the middle"
    rows = {
        "meaning": f"{part['meaning']} ({part['action']})",
        "packet": "" if part["verdict"] == "no_service" else f"{place} of a flow, on the {part['side']} interface",
        "server name": part.get("name_match", ""),
        "service": f"{part['service']}, {part['mode']}" if part["service"] else "",
        "slot": "" if part["slot"] is None else str(part["slot"]),
        "node": f"{node} at {part['node_address']}" if part["node_address"] else node,
        "flow": known,
        "leaves by": part["interface"],
        "warning": part.get("warning", ""),
    }
    for name, value in rows.items():
        if value:
            table.add_row(f"  {name}", escape(value))
    for header in part["headers"]:
        table.add_row(
            f"  {header['name']}", escape(", ".join(f"{key} {value}" for key, value in header["fields"].items()))
        )
    return table
