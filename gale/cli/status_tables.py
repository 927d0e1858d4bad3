"""Lays out `gale-ctl status` from the dictionary that `-o json` prints (overview.py)."""

from collections.abc import Iterator, Mapping
from typing import Any

from rich.console import RenderableType
from rich.markup import escape
from rich.table import Column, Table
from rich.text import Text

from gale.cli.tables import members_cell, node_table
from gale.cli.wording import Wording
from gale.core.status.terms import shown_role
from gale.core.text.host_port import host_of, with_port
from gale.core.text.listing import counted, join_some
from gale.rpc.verdict import shown_routes

IMPACT_STYLES = {"not_served": "bold red", "in_doubt": "bold red", "none": "bold yellow"}
ROLE_STYLES = {"active": "bold green", "standby": "green", "learner": "cyan", "joining": "cyan", "unreachable": "red"}
PROBLEMS_MAX, SERVICES_MAX, ADDRESSES_MAX, NOTES_MAX = 10, 20, 2, 3
"""Without --details, the status shows this many of each, and counts the rest."""
HASH_SHOWN = 8
"""This many digits of a configuration's hash are shown, which is enough to see that two differ."""

Plain = Mapping[str, Any]


def status_screen(status: Plain, details: bool = False) -> Iterator[RenderableType]:
    """Yield the verdict, the problems, the services and the load balancers, in this order."""
    wording = Wording.of(status)
    yield verdict_line(status)
    if problems := status["problems"]:
        table = Table.grid(Column(no_wrap=True), Column(overflow="fold"), padding=(0, 1))
        for problem in problems[: None if details else PROBLEMS_MAX]:
            mark = Text("*", IMPACT_STYLES[problem["impact"]])
            follows = [f"\nConsequence: {wording(text)}" for text in problem["consequences"] if details]
            next_step = f"\nNext: {wording(problem['next_step'])}"
            table.add_row(mark, Text.assemble(wording(problem["text"]), *follows, (next_step, "dim")))
        yield from _section(table, len(problems), "problems")
    if status["outside_cluster"] and not details:  # What it knows about the cluster is out of date.
        return
    if services := status["services"]:
        table = _service_table(services, None if details else SERVICES_MAX)
        yield from _section(table, len(services), "services")
    yield from ("", load_balancer_table(status))
    if remarks := [*_notes(status), *_warnings(status)]:
        yield ""
        yield from (Text(wording(line), "yellow") for line in remarks)
    if details:
        yield from (
            "",
            node_table(status),
            "",
            _raft_table(status),
            "",
            *_forwarding(status),
            Text(wording(summary(status))),
        )


def verdict_line(status: Plain) -> Text:
    return Text(status["verdict"], IMPACT_STYLES[status["impact"]] if status["problems"] else "bold green")


def _section(table: Table, total: int, what: str) -> Iterator[RenderableType]:
    yield from ("", table)
    if hidden := total - table.row_count:
        yield f" and {hidden:,} more {what}: add --details to see them"


def _service_table(services: list[Plain], most: int | None) -> Table:
    """Lay out the services. Those without a healthy member come first, and then those with failed or full ones."""
    table = Table("service", "address", "members", box=None)

    def rank(row: Plain) -> tuple[bool, bool, bool]:
        return (
            bool(row["states"]["healthy"]),
            not (row["failures"] or row["states"].get("failing")),
            not row["at_limit"],
        )

    for service in sorted(services, key=rank)[:most]:
        endpoints = [with_port(address, service["port"]) for address in service["addresses"] or ["*"]]
        ports = "".join(f",{port}" for port in service["ports"])
        protocols = "" if service["protocols"] == ["tcp"] else f"/{'+'.join(service['protocols'])}"
        shown = join_some([f"{endpoint}{ports}{protocols}" for endpoint in endpoints], 1)
        table.add_row(escape(service["name"]), escape(shown), members_cell(service["states"], service["at_limit"]))
    return table


def load_balancer_table(status: Plain) -> Table:
    """Lay out the load balancers by host name, with the floating addresses that they hold and announce."""
    floating = any(lb["holds"] for lb in status["load_balancers"])
    routed = any(map(shown_routes, status["load_balancers"]))
    table = Table("load balancer", "address", "role", *["holds"] * floating, *["routes"] * routed, box=None)
    for lb in status["load_balancers"]:
        role = lb["serving"] + ", drained" * (lb["drained"] and lb["serving"] != "drained")
        holds = [join_some(lb["holds"], ADDRESSES_MAX) if lb["holds"] else ""]
        cells = (lb["name"], host_of(lb["address"]), Text(role, ROLE_STYLES.get(lb["serving"], "yellow")))
        routes = Text(shown_routes(lb), "" if shown_routes(lb) == "announced" else "yellow")
        table.add_row(*cells, *holds * floating, *[routes] * routed)
    return table


def _notes(status: Plain) -> list[str]:
    """Return a note for each service address that no load balancer has, unless a problem already mentions it."""
    problems = " ".join(problem["text"] for problem in status["problems"])
    lines = [f"note: {text}" for text in status["unheld"].values() if text not in problems]
    if len(lines) > NOTES_MAX:
        lines[NOTES_MAX:] = [f"note: and {len(lines) - NOTES_MAX} more addresses; -o json lists them all"]
    return lines


def _warnings(status: Plain) -> list[str]:
    """Return a line for each warning, with the load balancers that have it."""
    names: dict[str, list[str]] = {}
    for lb in status["load_balancers"]:
        for text in lb["warnings"]:
            names.setdefault(text, []).append(lb["name"])
    return [f"warning: {text} (on {', '.join(where)})" for text, where in names.items()]


def _raft_table(status: Plain) -> Table:
    headings = ("load balancer", "Raft role", "Raft address", "log index", "updates", "config", "version", "programs")
    table = Table(*headings, box=None)
    for lb in status["load_balancers"]:
        programs = ", ".join(f"{interface} {how}" for interface, how in lb["attachments"].items())
        progress = (str(lb["applied_index"]), str(lb["generation"]), lb["config_hash"][:HASH_SHOWN])
        role = shown_role(lb["role"], lb["in_contact"])
        table.add_row(lb["name"], role, lb["address"], *progress, lb["version"], escape(programs))
    return table


def _forwarding(status: Plain) -> Iterator[RenderableType]:
    """Say how each load balancer sends packets to nodes, and why it does not run XDP in a driver if it does not."""
    table = Table("load balancer", "interface to nodes", "how", box=None)
    for lb in status["load_balancers"]:
        for interface, how in lb["node_interfaces"].items():
            is_same_card = how.startswith("XDP") and lb["attachments"].get(interface, "tc") != "tc"
            table.add_row(lb["name"], escape(interface), "XDP_TX" if is_same_card else escape(how))
    if table.row_count:
        yield from (table, "")
    for lb in status["load_balancers"]:
        modes = " ".join(lb["attachments"].values())
        if lb["hook_reason"] and ("native" not in modes or "through TC" in lb["hook_reason"]):
            hook = "native XDP" if "native" in modes else "generic XDP" if "generic" in modes else "TC"
            yield Text(f"{lb['name']}: forwards in {hook}: {lb['hook_reason']}")


def summary(status: Plain) -> str:
    """Return the line that sums up the leader, the quorum and the nodes."""
    healthy = sum(node["phase"] == "routing" for node in status["nodes"])
    leader = f"leader {status['leader']}" if status["leader"] else "no leader"
    quorum = "quorum" if status["quorum"] else "NO QUORUM: operators cannot change anything"
    line = (
        f"{leader}, term {status['term']}, {quorum}; {counted(status['generation'], 'forwarding update')},"
        f" {healthy} of {len(status['nodes'])} nodes healthy"
    )
    return line if status["quorum"] else f"{line}; nodes taken away here: {', '.join(status['degraded']) or 'none'}"
