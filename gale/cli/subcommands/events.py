"""Implements `gale-ctl events`, which lists and follows the cluster's events."""

import asyncio
import re
from collections.abc import AsyncIterator, Iterable
from datetime import datetime
from functools import partial
from typing import Any

import click
from rich.markup import escape
from rich.table import Column, Table

from gale.cli.command import Session, query
from gale.cli.output import CommandResult
from gale.cli.times import TIME_FORMS, time_ms
from gale.core.status.events import describe_event
from gale.errors import RemoteError
from gale.rpc.to_dict import to_dict
from gale.rpc.v1 import api_pb2 as pb

FOLLOW_S = 0.5
LAST = 20


@click.command()
@click.option("--follow", "-f", is_flag=True, help="Keep printing new events until you press Ctrl-C.")
@click.option(
    "--last",
    type=click.IntRange(0, 1_000),
    help=f"Number of recent events to show; 0 shows all that are kept.  [default: {LAST}, or 0 with --since]",
)
@click.option(
    "--since", "since_ms", metavar="TIME", callback=time_ms, help=f"Show events from this time: {TIME_FORMS}."
)
@query(watch=False)
async def events(session: Session, follow: bool, last: int | None, since_ms: int | None) -> CommandResult:
    """Show recent state changes and operator commands.

    Each event says what has happened, and why. An operator is named by certificate, or without TLS by user name
    and address. The cluster keeps the last 1000 events. With --follow, each event is one line, also in JSON.
    A time without a zone, also in the table, is in this machine's zone.

    \b
    Examples:
      gale-ctl events --last 50 --follow
      gale-ctl events --since 03:12
    """
    if last is None:
        last = LAST if since_ms is None else 0
    fetched = await fetch(session, 0, last)
    if since_ms is not None and not last and fetched and fetched[0]["sequence"] > 1 and _ms(fetched[0]) > since_ms:
        click.echo(
            f"gale-ctl: the cluster keeps the last thousand events, and none before {fetched[0]['time']}", err=True
        )
    if follow:
        async for event in follow_events(session, fetched):
            if _ms(event) >= (since_ms or 0):
                session.print(CommandResult(event, partial(lines, event)))
    latest = [event for event in fetched if _ms(event) >= (since_ms or 0)]
    return CommandResult(latest, lambda: [event_table(latest)])


def _ms(event: dict[str, Any]) -> int:
    return round(datetime.fromisoformat(event["time"]).timestamp() * 1_000)


async def fetch(session: Session, after: int, most: int) -> list[dict[str, Any]]:
    """Return the newest `most` events (0 means all) after the sequence number `after`. Raises RemoteError."""
    answer = await session.ask("GetEvents", pb.GetEventsRequest(after=after, most=most))
    return [
        {**to_dict(event), "text": describe_event(event.subject, event.before, event.after, event.cause)}
        for event in answer.events
    ]


async def follow_events(session: Session, new: list[dict[str, Any]]) -> AsyncIterator[dict[str, Any]]:
    """Yield these latest events, and then each new one. Calls that fail are retried."""
    printed_error = ""
    after = 0
    while True:
        for event in new:
            if after and event["sequence"] > after + 1:
                click.echo(
                    f"gale-ctl: missed {event['sequence'] - after - 1} events: the cluster keeps the last thousand",
                    err=True,
                )
            after = event["sequence"]
            yield event
        await asyncio.sleep(FOLLOW_S)
        try:
            new = await fetch(session, after, 0)
            printed_error = ""
        except RemoteError as error:
            new = []
            if str(error) != printed_error:
                printed_error = str(error)
                click.echo(f"gale-ctl: {printed_error}; retrying", err=True)


def event_table(events: Iterable[dict[str, Any]]) -> Table:
    table = Table(Column("time", no_wrap=True), "event", box=None)
    for event in events:
        time = datetime.fromisoformat(event["time"]).astimezone()
        table.add_row(f"{time:%Y-%m-%d %H:%M:%S}", escape(_with_operator(event)))
    return table


def lines(event: dict[str, Any]) -> Iterable[str]:
    yield f"{event['time']} {_with_operator(event)}"


def _with_operator(event: dict[str, Any]) -> str:
    """Add the author if it is a person. Which load balancer has proposed an event matters only in JSON."""
    is_person = event["who"] and not re.fullmatch(r"[\d.]+:\d+", event["who"])
    return f"{event['text'].removesuffix('.')} (by {event['who']})." if is_person else str(event["text"])
