"""Implements `gale-ctl flows`, which lists, counts and kills flows, and shows their resets and their history."""

import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import click
from rich.console import RenderableType
from rich.markup import escape
from rich.table import Column, Table

from gale.cli.command import Session, action, complete_node, complete_service, error_lines, query, require_answer
from gale.cli.confirm import dry_run_option, dry_run_result
from gale.cli.output import CommandResult, with_options
from gale.cli.subcommands.node import why_option
from gale.cli.times import TIME_FORMS, time_ms
from gale.core.status.events import describe_cause
from gale.rpc.management.flows import FLOWS_MAX, STATES, parse_client
from gale.rpc.to_dict import parts_to_dicts
from gale.rpc.v1 import api_pb2 as pb

WITHIN_S = 30.0
GONE = "gone"
NOTHING = "no logged connection matches; only services with log = true are logged"
RESUMED = "* was already open at that time, so its duration and its bytes are incomplete"

Part = Mapping[str, Any]


def _client(context: click.Context, parameter: click.Parameter, value: str) -> str:
    try:
        parse_client(value)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None
    return value


def _span_ms(context: click.Context, parameter: click.Parameter, value: str | None) -> tuple[int, int] | None:
    """Return the first and the last millisecond of the minute or the second that the value names."""
    first_ms = time_ms(context, parameter, value)
    if value is None or first_ms is None:
        return None
    names_minute = re.search(r"(^|[T ])\d?\d:\d\d($|[Z+-])", value.strip())
    return first_ms, first_ms + (59_999 if names_minute else 999)


FILTERS = (
    click.option(
        "--client",
        default="",
        metavar="ADDRESS",
        callback=_client,
        help="Only flows of this client: an address, a network such as 198.51.100.0/24, or ADDRESS:PORT.",
    ),
    click.option("--node", default="", metavar="NODE", shell_complete=complete_node, help="Only flows to this node."),
    click.option(
        "--service", default="", metavar="SERVICE", shell_complete=complete_service, help="Only flows of this service."
    ),
    click.option(
        "--state",
        default="",
        type=click.Choice(["", *STATES]),
        metavar="STATE",
        help=f"Only flows in this state: {', '.join(STATES)}.",
    ),
)


def filtered(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options that select flows. A flow must match all that are given."""
    return with_options(command, FILTERS)


def filtered_without_state(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the same options without --state, for flows that no longer exist."""
    return with_options(command, FILTERS[:-1])


@click.group()
def flows() -> None:
    """List, count and kill flows, and see why they were reset.

    A flow is a TCP connection or a UDP exchange between a client and a node. Load balancers keep a table of flows only
    in mode l4. If you give several filters, a flow must match all of them.
    """


limit_option = click.option(
    "--limit",
    type=click.IntRange(1, FLOWS_MAX),
    default=100,
    show_default=True,
    help="Maximum number of flows to list from each load balancer.",
)


@flows.command("list")
@limit_option
@filtered
@query(timeout_s=WITHIN_S)
async def flows_list(session: Session, limit: int, **choice: str) -> CommandResult:
    """List the flows of services in mode l4.

    The list is not sorted. "it sees port" is the source port that the node sees, and "quiet" is the time since the last
    packet. A flow is "opening" until the client has acknowledged a reply. A flow to a removed node shows the node as
    "gone" until the flow is ended.

    A load balancer handles one flow query at a time; others wait for their turn.

    \b
    Example:
      gale-ctl flows list --client 198.51.100.0/24 --limit 20
    """
    parts = parts_to_dicts(
        await session.ask("GetFlows", pb.GetFlowsRequest(choice=pb.FlowChoice(**choice), limit=limit))
    )
    require_answer(parts)
    named = await session.named(parts)

    def shown() -> Iterable[RenderableType]:
        yield flow_table(named)
        yield from (
            f"{part['address']}: there are more flows: --limit lists up to {FLOWS_MAX}"
            for part in named
            if part["more"]
        )
        yield from error_lines(named)

    return CommandResult({"load_balancers": parts}, shown)


@flows.command("count")
@filtered
@query(timeout_s=WITHIN_S)
async def flows_count(session: Session, **choice: str) -> CommandResult:
    """Count flows by service, node and state.

    A flow is "opening" until the client has acknowledged a reply, and then "established". It is "ended" once it has
    been closed or reset or has timed out, and its table entry can then be reused.

    In modes l2 and l3, only TCP connections in moved slots or to nodes without the agent are counted.
    """
    parts = parts_to_dicts(await session.ask("CountFlows", pb.CountFlowsRequest(choice=pb.FlowChoice(**choice))))
    require_answer(parts)
    named = await session.named(parts)
    return CommandResult({"load_balancers": parts}, lambda: (count_table(parts), *error_lines(named)))


@flows.command("resets")
@limit_option
@filtered_without_state
@query(timeout_s=WITHIN_S)
async def flows_resets(session: Session, limit: int, **choice: str) -> CommandResult:
    """List the flows that gale has ended, and why.

    Use this to find out why a client got a reset. It covers mode l4 and lists the newest first, each with its reason
    and the event or operator that caused it. Each load balancer remembers the last 10,000 since its gale-lb started.

    If a reset is not listed, either the server sent it, or the load balancer did not know the flow. `gale-ctl counters`
    counts the second case as no_flow.

    \b
    Example:
      gale-ctl flows resets --client 198.51.100.7
    """
    request = pb.GetFlowResetsRequest(choice=pb.FlowChoice(**choice), limit=limit)
    parts = parts_to_dicts(await session.ask("GetFlowResets", request))
    require_answer(parts)
    wording = await session.wording()
    named = wording.parts(parts)

    def shown() -> Iterable[RenderableType]:
        if any(part["resets"] for part in parts):
            yield reset_table(named, wording.names)
        else:
            yield "no such flow was ended recently: if a client got a reset, its server sent it or the flow was unknown"
        for part in named:
            if part["more"]:
                yield f"{part['address']}: there are more: --limit lists up to {FLOWS_MAX}"
            if waiting := int(part["awaiting_server"]):
                yield f"{part['address']}: {waiting} connections will be reset on their servers when those answer"
        yield from error_lines(named)

    return CommandResult({"load_balancers": parts}, shown)


@flows.command("history")
@click.option(
    "--at",
    "span_ms",
    metavar="TIME",
    callback=_span_ms,
    help=f"Only connections that were open in this minute, or in this second if it has one: {TIME_FORMS}.",
)
@click.option("--since", "since_ms", metavar="TIME", callback=time_ms, help="Only those open at or after this time.")
@click.option("--until", "until_ms", metavar="TIME", callback=time_ms, help="Only those open at or before this time.")
@limit_option
@filtered_without_state
@query(timeout_s=WITHIN_S)
async def flows_history(
    session: Session,
    span_ms: tuple[int, int] | None,
    since_ms: int | None,
    until_ms: int | None,
    limit: int,
    **choice: str,
) -> CommandResult:
    """Search the connection log of all load balancers.

    It lists the connections of services with log = true, both ended and open ones, with the latest start first. "in"
    is the payload from the client in bytes, and "out" is that to the client. Times are shown in UTC. Only operators
    may read the log.

    Lines below the table say what may be missing. Exit code 1 means that a load balancer did not answer, or could not
    search its whole log.

    \b
    Examples:
      gale-ctl flows history --at 03:12
      gale-ctl flows history --since 2h --client 198.51.100.7
    """
    if span_ms:
        if since_ms is not None or until_ms is not None:
            raise click.UsageError("--at cannot be combined with --since or --until")
        since_ms, until_ms = span_ms
    if until_ms is not None and (since_ms or 0) > until_ms:
        raise click.UsageError("--since is later than --until")
    request = pb.GetFlowHistoryRequest(
        choice=pb.FlowChoice(**choice),
        limit=limit,
        since_ms=since_ms or 0,
        until_ms=0 if until_ms is None else max(1, until_ms),  # In the request, 0 means no bound.
    )
    parts = parts_to_dicts(await session.ask("GetFlowHistory", request))
    require_answer(parts)
    named = await session.named(parts)

    def shown() -> Iterable[RenderableType]:
        connections = [connection for part in parts for connection in part["connections"]]
        yield history_table(named) if connections else NOTHING
        if any(connection["resumed"] for connection in connections):
            yield RESUMED
        for part in named:
            yield from (escape(f"{part['address']}: {gap}") for gap in _gaps(part))
        yield from (escape(f"{line}; its connections are missing") for line in error_lines(named))

    incomplete = any(part["error"] or part["problems"] for part in parts)
    return CommandResult({"load_balancers": parts}, shown, failed=incomplete)


@flows.command("kill")
@filtered
@click.option("--all", "every", is_flag=True, help="Kill all flows. This cannot be combined with filters.")
@why_option
@dry_run_option
@action(timeout_s=WITHIN_S)
async def flows_kill(session: Session, every: bool, dry_run: bool, why: str, **choice: str) -> CommandResult:
    """Reset the flows that match the filters.

    Give at least one filter, or --all. Every load balancer removes the flows from its table; this needs no quorum. Both
    ends of an established TCP connection get a reset, even if they are idle, provided that the service's address is an
    address of the load balancer.

    UDP flows and connections that are still opening start again with the client's next packet. To keep them away from a
    node, drain it first.

    Exit code 1 means that a load balancer did not answer.

    \b
    Example:
      gale-ctl flows kill --node web-1 --why "moved to another rack"
    """
    if not every and not any(choice.values()):
        raise click.UsageError("give --client, --node, --service or --state, or --all for all flows")
    if every and any(choice.values()):
        raise click.UsageError("--all cannot be combined with filters")
    if dry_run:
        parts = parts_to_dicts(await session.ask("CountFlows", pb.CountFlowsRequest(choice=pb.FlowChoice(**choice))))
        require_answer(parts)
        named = await session.named(parts)
        matching = sum(count["flows"] for part in parts for count in part["counts"])
        return dry_run_result({"load_balancers": parts}, [f"flows that match: {matching}", *error_lines(named)])
    parts = parts_to_dicts(await session.ask("KillFlows", pb.KillFlowsRequest(choice=pb.FlowChoice(**choice), why=why)))
    require_answer(parts)
    named = await session.named(parts)
    lines = [f"{part['address']}: {part['error'] or str(part['killed']) + ' flows killed'}" for part in named]
    return CommandResult({"load_balancers": parts}, lambda: lines, failed=bool(error_lines(named)))


def flow_table(parts: Sequence[Part]) -> Table:
    """Lay out the flows of all load balancers in one table."""
    right = Column("quiet", justify="right")
    table = Table(
        "load balancer", "client", "connected to", "service", "node", "it sees port", "state", right, box=None
    )
    for part in parts:
        for flow in part["flows"]:
            table.add_row(
                part["address"],
                _endpoint(flow["client"], flow["client_port"]),
                f"{_endpoint(flow['destination'], flow['destination_port'])}/{flow['protocol']}",
                escape(flow["service"]),
                escape(flow["node"]) or f"[red]{GONE}[/]",
                str(flow["source_port"]),
                flow["state"],
                f"{flow['quiet_s']:.1f} s",
            )
    return table


def _cause(reset: Mapping[str, Any], names: Mapping[str, str]) -> str:
    """Reword the cause of a reset if an event has supplied it. Other causes may be an operator's own text."""
    return (
        describe_cause(reset["cause"], names)
        if reset["reason"].startswith(("node_", "member_"))
        else str(reset["cause"])
    )


def reset_table(parts: Sequence[Part], names: Mapping[str, str]) -> Table:
    """Lay out the ended flows of all load balancers together, the newest first."""
    table = Table("time", "load balancer", "client", "connected to", "service", "node", "reason", "cause", box=None)
    resets = [(part["address"], reset) for part in parts for reset in part["resets"]]
    for address, reset in sorted(resets, key=lambda pair: pair[1]["time"], reverse=True):
        table.add_row(
            reset["time"],
            address,
            _endpoint(reset["client"], reset["client_port"]),
            f"{_endpoint(reset['destination'], reset['destination_port'])}/{reset['protocol']}",
            *(escape(reset[name]) for name in ("service", "node", "reason")),
            escape(_cause(reset, names)),
        )
    return table


def history_table(parts: Sequence[Part]) -> Table:
    """Lay out the connections of all load balancers together, with the latest start first."""
    duration, bytes_in, bytes_out = (Column(name, justify="right") for name in ("duration", "in", "out"))
    table = Table(
        "start", duration, "client", "service", "member", bytes_in, bytes_out, "ended by", "load balancer", box=None
    )
    rows = [(part["address"], connection) for part in parts for connection in part["connections"]]
    for address, connection in sorted(rows, key=lambda row: row[1]["start"], reverse=True):
        table.add_row(
            connection["start"] + ("*" if connection["resumed"] else ""),
            f"{connection['duration_ms'] / 1_000:.3f} s",
            _endpoint(connection["client"], connection["client_port"]),
            escape(f"{connection['service']}/{connection['protocol']}"),
            escape(f"{connection['member']}:{connection['member_port']}"),
            str(connection["bytes_in"]),
            str(connection["bytes_out"]),
            escape(connection["ended_by"]),
            address,
        )
    return table


def _gaps(part: Part) -> Iterable[str]:
    """Yield each reason why a load balancer's answer may be incomplete."""
    if part["more"]:
        yield f"there are more: narrow the search, or raise --limit up to {FLOWS_MAX}"
    if part["dropped"]:
        yield f"{part['dropped']} records were dropped up to {part['last_dropped']}, and some of them may match"
    if part["deleted_before"]:
        yield f"connections that ended before {part['deleted_before']} were deleted: see connection_log.max_size"
    yield from part["problems"]


def count_table(parts: Sequence[Part]) -> Table:
    """Lay out the flow counts, summed over all load balancers."""
    counted: dict[tuple[str, str, str], dict[str, int]] = defaultdict(lambda: dict.fromkeys(STATES, 0))
    for part in parts:
        for row in part["counts"]:
            counted[row["service"], row["protocol"], row["node"]][row["state"]] += row["flows"]
    table = Table("service", "", "node", *(Column(state, justify="right") for state in STATES), box=None)
    for (service, protocol, node), states in sorted(counted.items()):
        cells = (str(states[state]) for state in STATES)
        table.add_row(escape(service), protocol, escape(node) or f"[red]{GONE}[/]", *cells)
    every = (str(sum(states[state] for states in counted.values())) for state in STATES)
    table.add_row("all", "", "", *every, style="bold")
    return table


def _endpoint(address: str, port: int) -> str:
    return escape(f"[{address}]:{port}" if ":" in address else f"{address}:{port}")
