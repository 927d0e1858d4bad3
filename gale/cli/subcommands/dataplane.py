"""gale-ctl explain, counters and dataplane verify."""

import asyncio
from collections.abc import Iterator
from typing import Any

import click

from gale.cli.command import Session, error_lines, is_port, query, require_answer
from gale.cli.output import CommandResult
from gale.cli.rates import with_rates
from gale.cli.tables import explanation_table, traffic_table, verdict_table
from gale.config.reading import ip_address
from gale.rpc.management.dataplane import explanations_to_dicts
from gale.rpc.to_dict import parts_to_dicts
from gale.rpc.v1 import api_pb2 as pb

Endpoint = tuple[str, int]
Parts = list[dict[str, Any]]


def endpoint(context: click.Context, parameter: click.Parameter, value: str) -> Endpoint:
    """ADDRESS:PORT, an IPv6 address in brackets."""
    host, _, port = value.rpartition(":")
    bracketed = host.startswith("[") and host.endswith("]")
    try:
        address = ip_address(host[1:-1] if bracketed else host)
        if is_port(port) and bracketed == (address.version == 6):
            return str(address), int(port)
    except ValueError:
        pass  # the error below covers this too
    raise click.BadParameter(f"{value!r}: write e.g. 192.0.2.1:40000 or [2001:db8::1]:40000")


@click.command()
@click.argument("source", metavar="SRC:PORT", callback=endpoint)
@click.argument("destination", metavar="DST:PORT", callback=endpoint)
@click.option(
    "--protocol", type=click.Choice(["tcp", "udp"]), default="tcp", show_default=True, help="Protocol of the packet."
)
@query(timeout_s=35.0)
async def explain(session: Session, source: Endpoint, destination: Endpoint, protocol: str) -> CommandResult:
    """Show what the load balancers would do with a packet.

    Each load balancer runs the real packet path on a test packet, with its live maps. This changes nothing. The test
    packet belongs to an existing flow, or starts a new one if no load balancer knows that flow. Write IPv6 addresses in
    brackets. The first call takes some seconds, because each load balancer compiles a program for it.
    """
    if (":" in source[0]) != (":" in destination[0]):
        raise click.UsageError(f"{source[0]} and {destination[0]}: a packet has addresses of one IP version")
    request = pb.ExplainRequest(
        source=source[0],
        source_port=source[1],
        destination=destination[0],
        destination_port=destination[1],
        protocol=protocol,
    )
    answer = await session.ask("Explain", request)
    parts = explanations_to_dicts(answer.load_balancers)
    require_answer(parts)
    return CommandResult({"load_balancers": parts}, lambda: [explanation_table(part) for part in parts])


@click.command()
@click.option(
    "--interval",
    type=click.FloatRange(0, 3_600),
    default=1.0,
    show_default=True,
    help="Seconds over which rates are measured; 0: no rates.",
)
@query()
async def counters(session: Session, interval: float) -> CommandResult:
    """Count packets by verdict, and traffic by service and node.

    docs/VERDICTS.md explains each verdict. In modes l2 and l3 nodes answer clients directly, so their answers are
    not counted. With --watch, rates cover the time since the last output; the first output has none."""
    if interval and not session.watched:
        session.last_reading = await read_counters(session)
        await asyncio.sleep(interval)
    before, session.last_reading = session.last_reading or [], await read_counters(session)
    parts = with_rates(before, session.last_reading)
    return CommandResult(
        {"load_balancers": parts},
        lambda: (
            verdict_table(parts),
            traffic_table("service", parts),
            traffic_table("node", parts),
            *error_lines(parts),
        ),
    )


async def read_counters(session: Session) -> Parts:
    """Raises RemoteError when no load balancer answers."""
    answer = await session.ask("GetCounters", pb.GetCountersRequest())
    parts = parts_to_dicts(answer)
    require_answer(parts)
    return parts


@click.group()
def dataplane() -> None:
    """Verify the BPF maps in the kernel."""


@dataplane.command("verify")
@query()
async def verify(session: Session) -> CommandResult:
    """Compare the BPF maps of every load balancer with the expected content, and repair differences.

    The exit code 1 means that something differed, or that a load balancer did not answer."""
    answer = await session.ask("VerifyDataplane", pb.VerifyDataplaneRequest())
    parts = parts_to_dicts(answer)

    def lines() -> Iterator[str]:
        for part in parts:
            repairs = [f"repaired: {difference}" for difference in part["differences"]]
            for line in repairs or [part["error"] or "no differences"]:
                yield f"{part['address']}: {line}"

    failed = any(part["differences"] or part["error"] for part in parts)
    return CommandResult({"load_balancers": parts}, lines, failed)
