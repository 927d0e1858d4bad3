"""Implements `gale-ctl events`, which lists and follows the cluster's events."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Iterable, Mapping
from datetime import datetime
from functools import partial
from typing import Any

import click
from rich.markup import escape
from rich.table import Column, Table

from gale.cli.command import Session, query
from gale.cli.output import CommandResult
from gale.cli.times import TIME_FORMS, time_ms
from gale.core.state.cluster_state import MAX_TRANSITIONS, Transition
from gale.core.status.events import describe_event
from gale.core.status.repeats import Repeated, group_repeats, operator_of
from gale.core.steps import at_once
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

    The table shows an event that repeats within ten minutes only once, at its latest time and with a count. JSON and
    --follow have every single event.

    \b
    Examples:
      gale-ctl events --last 50 --follow
      gale-ctl events --since 03:12
    """
    if last is None:
        last = LAST if since_ms is None else 0
    is_grouped = session.is_for_people and not follow
    fetched = await fetch(session, 0, 0 if is_grouped else last)
    if since_ms is not None and not last and fetched and fetched[0]["sequence"] > 1 and _ms(fetched[0]) > since_ms:
        click.echo(
            f"gale-ctl: the cluster keeps the last thousand events, and none before {fetched[0]['time']}", err=True
        )
    names = (await session.wording()).names
    if follow:
        async for event in follow_events(session, fetched):
            if _ms(event) >= (since_ms or 0):
                if event["subject"].startswith("load balancer "):  # It may be a new one.
                    names = (await session.wording()).names or names
                session.print(CommandResult(event, partial(lines, event, names)))
    latest = [event for event in fetched if _ms(event) >= (since_ms or 0)]
    return CommandResult(latest, lambda: [event_table(at_once(group_repeats(map(_transition, latest)))[-last:], names)])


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
    seen = deque[object](maxlen=2 * MAX_TRANSITIONS)
    shown_from = new[0]["sequence"] if new else 0
    latest: list[dict[str, Any]] = []
    is_renumbered = False
    while True:
        for event in new:
            if after and event["sequence"] > after + 1 and not is_renumbered:
                click.echo(
                    f"gale-ctl: missed {event['sequence'] - after - 1} events: the cluster keeps the last thousand",
                    err=True,
                )
            after, latest = event["sequence"], [event]
            if not (is_renumbered and _transition(event).identity in seen):
                seen.append(_transition(event).identity)
                yield event
        await asyncio.sleep(FOLLOW_S)
        try:
            # Events from a time without a quorum get other numbers when it is back, or are discarded.
            new = await fetch(session, max(0, after - 1), 0)
            is_renumbered = new[:1] != latest and not (new and new[0]["sequence"] > after)
            new = (
                await fetch(session, max(0, shown_from - 1), 0)
                if is_renumbered
                else [e for e in new if e not in latest]
            )
            printed_error = ""
        except RemoteError as error:
            new = []
            if str(error) != printed_error:
                printed_error = str(error)
                click.echo(f"gale-ctl: {printed_error}; retrying", err=True)


def event_table(groups: Iterable[Repeated], names: Mapping[str, str]) -> Table:
    table = Table(Column("time", no_wrap=True), "event", box=None)
    for event, times, since_ms in groups:
        first, latest = (datetime.fromtimestamp(ms / 1_000) for ms in (since_ms, event.time_ms))
        since = f"{first:%H:%M:%S}" if first.date() == latest.date() else f"{first:%Y-%m-%d %H:%M:%S}"
        count = f" ({times:,} times since {since})" if times > 1 else ""
        table.add_row(f"{latest:%Y-%m-%d %H:%M:%S}", escape(_sentence(event, names) + count))
    return table


def lines(event: dict[str, Any], names: Mapping[str, str]) -> Iterable[str]:
    yield f"{event['time']} {_sentence(_transition(event), names)}"


def _transition(event: dict[str, Any]) -> Transition:
    copied = ("sequence", "subject", "before", "after", "cause", "who", "index")
    return Transition(time_ms=_ms(event), **{key: event[key] for key in copied})


def _sentence(event: Transition, names: Mapping[str, str]) -> str:
    """Describe an event with its operator. Which load balancer has proposed an event matters only in JSON."""
    text = describe_event(event.subject, event.before, event.after, event.cause, names)
    return f"{text.removesuffix('.')} (by {event.who})." if operator_of(event) else text
