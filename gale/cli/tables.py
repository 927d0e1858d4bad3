"""Lays out the cluster's status, counters and explanations as tables.

The functions take the same dictionaries that `-o json` prints, so scripts can read everything that people see.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from rich.markup import escape
from rich.table import Column, Table

from gale.cli.rates import summed
from gale.core.services.edits import join_some

UNKNOWN_NAMES_MAX = 10
ROLE_STYLES = {
    "leader": "bold green",
    "follower": "green",
    "learner": "cyan",
    "joining": "cyan",
    "leaving": "yellow",
    "unreachable": "red",
    "ignored": "yellow",
}
PHASE_STYLES = {
    "routing": "green",
    "joining": "cyan",
    "draining": "yellow",
    "failed": "red",
    "banned": "bold red",
    "left": "dim",
}
AGENT = "gale-node"
NOTES_MAX = 3
HASH_SHOWN = 8
"""This many digits of a configuration's hash are shown, which is enough to see that two differ."""


def load_balancer_table(status: dict[str, Any], in_brief: bool = False) -> Table:
    """Lay out the load balancers. `in_brief` leaves out programs and reasons, so that each row fits in 80 columns."""
    whole = [Column(name, no_wrap=True) for name in ("load balancer", "role", "applied", "generation", "config")]
    floating = any(lb.get("addresses") or lb.get("drained") for lb in status["load_balancers"])
    more: list[Column | str] = [] if in_brief else ["programs", Column("reason", overflow="fold")]
    if floating:
        more.insert(0, "floating addresses")
    table = Table(*whole, "version", *more, box=None)
    for lb in status["load_balancers"]:
        role = lb["role"]
        table.add_row(
            lb["address"],
            f"[{ROLE_STYLES.get(role, '')}]{role}[/]",
            str(lb["applied_index"]),
            str(lb["generation"]),
            lb["config_hash"][:HASH_SHOWN],
            lb["version"],
            *([", ".join(lb["addresses"]) or ("drained" if lb["drained"] else "")] if floating else []),
            *([] if in_brief else [_programs(lb), lb["reason"]]),
        )
    return table


def node_interface_table(status: Mapping[str, Any]) -> tuple[Table, ...]:
    """Lay out how each load balancer sends packets out of its interfaces to nodes.

    The result is empty if no load balancer reports this, as is the case with older versions.
    """
    table = Table("load balancer", "to nodes by", Column("how", overflow="fold"), box=None)
    for lb in status["load_balancers"]:
        for interface, how in lb["node_interfaces"].items():
            table.add_row(lb["address"], escape(interface), escape(how))
    return (table,) if table.row_count else ()


def problem_lines(status: Mapping[str, Any]) -> list[str]:
    """Return a line for each problem that a load balancer reports."""
    return [
        f"{lb['address']}: {part}: {reason}"
        for lb in status["load_balancers"]
        for part, reason in sorted(lb.get("problems", {}).items())
    ]


def unassigned_address_lines(status: Mapping[str, Any]) -> list[str]:
    """Return a note for each service address that no load balancer has, unless a problem already mentions it."""
    problems = " ".join(problem_lines(status))
    lines = [f"note: {text}" for text in status.get("unheld", {}).values() if text not in problems]
    if len(lines) > NOTES_MAX:
        lines[NOTES_MAX:] = [f"note: and {len(lines) - NOTES_MAX} more addresses; -o json lists them all"]
    return lines


def hook_lines(status: Mapping[str, Any]) -> list[str]:
    """Return a line for each load balancer that does not run XDP in a driver, which says why."""
    return [
        f"{lb['address']}: forwards in {'generic XDP' if 'generic' in modes else 'TC'}: {lb['hook_reason']}"
        for lb in status["load_balancers"]
        if lb.get("hook_reason") and "native" not in (modes := " ".join(lb["attachments"].values()))
    ]


def warning_lines(status: Mapping[str, Any]) -> list[str]:
    return [f"{lb['address']}: warning: {text}" for lb in status["load_balancers"] for text in lb.get("warnings", ())]


def _programs(lb: Mapping[str, Any]) -> str:
    return ", ".join(f"{interface} {how}" for interface, how in lb["attachments"].items())


def node_table(status: dict[str, Any]) -> Table:
    """Lay out the nodes. The column "checked by" appears only if load balancers check at least one node themselves."""
    shows_checker = any(node.get("checked_by", AGENT) != AGENT for node in status["nodes"])
    headings = ("node", "address", "phase", "weight", *(["checked by"] if shows_checker else []), "checks", "fails")
    table = Table(*headings, "banned until", Column("reason", overflow="fold"), box=None)
    for node in status["nodes"]:
        checks = " ".join(f"{lb}={count}" for lb, count in sorted(node["checks"].items()))
        table.add_row(
            node["id"],
            node["address"],
            _phase(node, status),
            weight_text(node),
            *([node["checked_by"]] if shows_checker else []),
            checks,
            str(node["fails"]),
            node["banned_until"] or "",
            escape(_reason(node)),
        )
    return table


def weight_text(entry: Mapping[str, Any]) -> str:
    """Format the weight of a node or a member, and mark a backup."""
    if entry.get("priority", 0) > 1:
        return f"{entry['weight']}, backup with priority {entry['priority']}"
    return f"{entry['weight']}, backup" if entry.get("backup") else str(entry["weight"])


def in_colour(phase: str, remark: str = "") -> str:
    return f"[{PHASE_STYLES.get(phase, 'yellow')}]{phase}{remark}[/]"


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
    rows = {
        "meaning": f"{part['meaning']} ({part['action']})",
        "packet": f"{'the first' if part['opening'] else 'in the middle'} of a flow, on the {part['side']} side",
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


def summary(status: dict[str, Any]) -> str:
    """Return the line that sums up the leader, the quorum and the nodes."""
    routing = sum(node["phase"] == "routing" for node in status["nodes"])
    leader = f"leader {status['leader']}" if status["leader"] else "no leader"
    quorum = "quorum" if status["quorum"] else "NO QUORUM: nothing can change, but forwarding continues"
    line = (
        f"{leader}, term {status['term']}, {quorum}; generation {status['generation']},"
        f" {routing} of {len(status['nodes'])} nodes route"
    )
    return line if status["quorum"] else f"{line}; nodes taken away here: {', '.join(status['degraded']) or 'none'}"


def _phase(node: dict[str, Any], status: dict[str, Any]) -> str:
    """Return a node's phase in colour. A healthy node is yellow, not green, while one of its members has failed."""
    failed_in = node.get("failed_in", [])
    remark = _remark(node, status)
    if failed_in and node["phase"] in ("routing", "draining"):
        return f"[yellow]{node['phase']}{remark}, failed in {escape(join_some(failed_in))}[/]"
    return in_colour(node["phase"], remark)


def _reason(node: dict[str, Any]) -> str:
    is_out = node.get("failed_in") and node["phase"] not in ("routing", "draining")
    return f"{node['reason']}; it is out of {join_some(node['failed_in'])}" if is_out else str(node["reason"])


def _remark(node: dict[str, Any], status: dict[str, Any]) -> str:
    """Return what the phase does not show: that a node was removed locally without a quorum, or is to be drained."""
    if node["id"] in status["degraded"]:
        return ", taken away here"
    return ", to be drained" if node["drained"] and node["phase"] != "draining" else ""
