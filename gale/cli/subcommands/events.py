"""Implements `gale-ctl events`, which lists and follows the cluster's events."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from datetime import UTC, datetime
from functools import partial
from math import inf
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
from gale.core.status.server_events import ServerEvents, fold_server_events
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

    When a whole server fails or returns, you see one event for it, and not another for each of its services. So
    --follow waits for six seconds before it prints a failure in only some services. The table shows an event that
    repeats within ten minutes only once, at its latest time and with a count. JSON has every single event.

    \b
    Examples:
      gale-ctl events --last 50 --follow
      gale-ctl events --since 03:12
    """
    if last is None:
        last = LAST if since_ms is None else 0
    fetched = await fetch(session, 0, 0 if session.is_for_people else last)
    if since_ms is not None and not last and fetched and fetched[0]["sequence"] > 1 and _ms(fetched[0]) > since_ms:
        click.echo(
            f"gale-ctl: the cluster keeps the last thousand events, and none before {fetched[0]['time']}", err=True
        )
    names = (await session.wording()).names
    if follow and session.is_for_people:
        await follow_for_people(session, fetched, last, since_ms or 0, names)
    elif follow:
        async for event in follow_events(session, fetched):
            if _ms(event) >= (since_ms or 0):
                session.print(CommandResult(event, list))

    def table() -> Iterable[Table]:
        folded = at_once(fold_server_events(map(_transition, fetched)))
        groups = at_once(group_repeats(event for event in folded if event.time_ms >= (since_ms or 0)))
        yield event_table(groups[-last:], names)

    return CommandResult([event for event in fetched if _ms(event) >= (since_ms or 0)], table)


async def follow_for_people(
    session: Session, fetched: list[dict[str, Any]], last: int, since_ms: int, names: Mapping[str, str]
) -> None:
    """Print the `last` of these events and then each new one, with a server's events folded as in the table."""
    folder, now_s = ServerEvents(), asyncio.get_running_loop().time
    ahead_ms = -inf  # The cluster's time is at least this far ahead of `now_s`.

    def show(shown: Iterable[Transition]) -> None:
        for event in shown:
            if event.time_ms >= since_ms:
                session.print(CommandResult(None, partial(lines, event, names)))

    def show_due() -> None:
        show(folder.due(1_000 * now_s() + ahead_ms))

    show(at_once(fold_server_events(map(_transition, fetched), folder))[-last:])
    known = len(fetched)
    async for new in follow_events(session, fetched, show_due):
        if (known := known - 1) < 0:
            if new["subject"].startswith("load balancer "):  # It may be a new one.
                names = (await session.wording()).names or names
            ahead_ms = max(ahead_ms, _ms(new) - 1_000 * now_s())
            show(folder.add(_transition(new)))


def _ms(event: dict[str, Any]) -> int:
    return round(datetime.fromisoformat(event["time"]).timestamp() * 1_000)


async def fetch(session: Session, after: int, most: int) -> list[dict[str, Any]]:
    """Return the newest `most` events (0 means all) after the sequence number `after`. Raises RemoteError."""
    answer = await session.ask("GetEvents", pb.GetEventsRequest(after=after, most=most))
    return [
        {**to_dict(event), "text": describe_event(event.subject, event.before, event.after, event.cause)}
        for event in answer.events
    ]


async def follow_events(
    session: Session, new: list[dict[str, Any]], after_poll: Callable[[], None] = lambda: None
) -> AsyncIterator[dict[str, Any]]:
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
        after_poll()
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


def lines(event: Transition, names: Mapping[str, str]) -> Iterable[str]:
    time = datetime.fromtimestamp(event.time_ms / 1_000, UTC)
    yield f"{time.isoformat(timespec='milliseconds')} {_sentence(event, names)}"


def _transition(event: dict[str, Any]) -> Transition:
    copied = ("sequence", "subject", "before", "after", "cause", "who", "index")
    return Transition(time_ms=_ms(event), **{key: event[key] for key in copied})


def _sentence(event: Transition, names: Mapping[str, str]) -> str:
    """Describe an event with its operator. Which load balancer has proposed an event matters only in JSON."""
    text = describe_event(event.subject, event.before, event.after, event.cause, names)
    return f"{text.removesuffix('.')} (by {event.who})." if operator_of(event) else text
