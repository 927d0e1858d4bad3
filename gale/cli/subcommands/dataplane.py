"""Implements `gale-ctl explain`, `counters` and `dataplane verify`, which inspect forwarding in the kernel."""

import asyncio
from collections.abc import Iterator
from typing import Any

import click

from gale.cli.command import Session, error_lines, is_port, query, require_answer
from gale.cli.output import CommandResult
from gale.cli.rates import with_rates
from gale.cli.tables import explanation_table, lost_frame_tables, traffic_table, unknown_name_tables, verdict_table
from gale.cli.wording import CitingCommand
from gale.config.reading import ip_address
from gale.core.config.limits import client_network
from gale.rpc.management.dataplane import client_name, explanations_to_dicts
from gale.rpc.to_dict import parts_to_dicts
from gale.rpc.v1 import api_pb2 as pb

Endpoint = tuple[str, int]
Parts = list[dict[str, Any]]
ASSUMED_PORT = 40_000


def endpoint(context: click.Context, parameter: click.Parameter, value: str) -> Endpoint:
    """Parse ADDRESS:PORT, in which an IPv6 address must be in brackets."""
    host, _, port = value.rpartition(":")
    bracketed = host.startswith("[") and host.endswith("]")
    try:
        address = ip_address(host[1:-1] if bracketed else host)
        if is_port(port) and bracketed == (address.version == 6):
            return str(address), int(port)
    except ValueError:
        pass  # the error below covers this too
    raise click.BadParameter(f"{value!r}: write e.g. 192.0.2.1:40000 or [2001:db8::1]:40000")


def client_endpoint(context: click.Context, parameter: click.Parameter, value: str) -> Endpoint:
    """Parse ADDRESS:PORT, or an address alone, for which the port is 0."""
    is_bracketed = value.startswith("[") and value.endswith("]") and ":" in value
    try:
        return str(ip_address(value[1:-1] if is_bracketed else value)), 0
    except ValueError:
        return endpoint(context, parameter, value)


def tls_name(context: click.Context, parameter: click.Parameter, value: str | None) -> str:
    try:
        return client_name(value) if value else ""
    except ValueError as error:
        raise click.BadParameter(str(error).removeprefix("server name ")) from None


@click.command()
@click.argument("source", metavar="SRC[:PORT]", callback=client_endpoint)
@click.argument("destination", metavar="DST:PORT", callback=endpoint)
@click.option(
    "--protocol", type=click.Choice(["tcp", "udp"]), default="tcp", show_default=True, help="Protocol of the packet."
)
@click.option("--server-name", metavar="NAME", callback=tls_name, help="The TLS server name that the client sends.")
@query(timeout_s=35.0)
async def explain(
    session: Session, source: Endpoint, destination: Endpoint, protocol: str, server_name: str
) -> CommandResult:
    """Show what the load balancers would do with a packet.

    Each load balancer runs its real forwarding program on a test packet, with its live maps. Nothing is sent or
    changed. A TCP packet is treated as part of an open flow, or as the first packet where the flow is unknown. A packet
    to a load balancer's private address is treated as a node's reply. Without the client's port, gale-ctl assumes one.

    The first call takes longer, because each load balancer loads a program for it.

    \b
    Examples:
      gale-ctl explain 198.51.100.7 192.0.2.10:443
      gale-ctl explain --server-name shop.example.com 198.51.100.7:40000 192.0.2.10:443
      gale-ctl explain --protocol udp [2001:db8:1::7]:40000 [2001:db8::10]:53
    """
    if (":" in source[0]) != (":" in destination[0]):
        raise click.UsageError(f"{source[0]} and {destination[0]}: both addresses must have the same IP version")
    request = pb.ExplainRequest(
        source=source[0],
        source_port=source[1] or ASSUMED_PORT,
        destination=destination[0],
        destination_port=destination[1],
        protocol=protocol,
        server_name=server_name,
    )
    answer = await session.ask("Explain", request)
    parts = explanations_to_dicts(answer.load_balancers)
    require_answer(parts)
    named = await session.named(parts)
    name = next((part["service"] for part in parts if part["node"]), "")
    asked = pb.GetServicesRequest(name=name, ask_others=True)
    services = (await session.ask("GetServices", asked)).services if name else ()
    notes = [note for service in services for note in _notes(service, source)]
    data = {"load_balancers": parts, "source_port": request.source_port, "notes": notes}
    return CommandResult(data, lambda: (*map(explanation_table, named), *notes))


def _notes(service: pb.ServiceStatus, source: Endpoint) -> Iterator[str]:
    """Say why the client's other packets may fare differently than the one that reaches a member."""
    if not source[1] and service.routing > 1 and service.affinity != "client":
        yield f"This assumes the client's port {ASSUMED_PORT}. From another port, it may get another member."
    for limit, refusals in sorted(service.refusals.items()):
        if client_network(source[0]) in refusals.clients:
            yield f"Other attempts of this client have recently exceeded {limit}."


@click.command(cls=CitingCommand)
@click.option(
    "--interval",
    type=click.FloatRange(0, 3_600),
    default=1.0,
    show_default=True,
    help="Seconds over which to measure rates; 0 shows no rates.",
)
@query()
async def counters(session: Session, interval: float) -> CommandResult:
    """Show packet counts by verdict, and traffic by service and node.

    A verdict is what gale did with a packet. docs/reference/verdicts.md explains each one. The server names of
    recent clients that no service has are listed too, and so are frames that a network card has lost afterwards.

    In modes l2 and l3, nodes reply to clients directly. gale therefore counts no replies there, and counts each SYN as
    a new flow. With --watch, rates cover the time since the previous output, so the first output has none.
    """
    if interval and not session.watched:
        session.last_reading = await read_counters(session)
        await asyncio.sleep(interval)
    before = session.last_reading or []
    session.last_reading = await read_counters(session)
    parts = with_rates(before, session.last_reading)
    named = await session.named(parts)
    return CommandResult(
        {"load_balancers": parts},
        lambda: (
            verdict_table(named),
            *lost_frame_tables(named),
            traffic_table("service", parts),
            traffic_table("node", parts),
            *unknown_name_tables(parts),
            *error_lines(named),
        ),
    )


async def read_counters(session: Session, with_open: bool = False) -> Parts:
    """Return the counters of every load balancer. Raises RemoteError if none of them answers."""
    answer = await session.ask("GetCounters", pb.GetCountersRequest(with_open=with_open))
    parts = parts_to_dicts(answer)
    require_answer(parts)
    return parts


@click.group()
def dataplane() -> None:
    """Verify the BPF maps and programs in the kernel."""


@dataplane.command("verify")
@query()
async def verify(session: Session) -> CommandResult:
    """Check the BPF maps and programs, and repair differences.

    Every load balancer compares what is in its kernel with what gale wrote there.

    Exit code 1 means that something differed, or that a load balancer did not answer.
    """
    answer = await session.ask("VerifyDataplane", pb.VerifyDataplaneRequest())
    parts = parts_to_dicts(answer)
    named = await session.named(parts)

    def lines() -> Iterator[str]:
        for part in named:
            repairs = [f"repaired: {difference}" for difference in part["differences"]]
            for line in repairs or [part["error"] or "no differences"]:
                yield f"{part['address']}: {line}"

    failed = any(part["differences"] or part["error"] for part in parts)
    return CommandResult({"load_balancers": parts}, lines, failed)
