"""Implements `gale-ctl top`, a full-screen live view of the cluster and its traffic."""

import asyncio
import os
import signal
import sys
import termios
import tty
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from typing import Any

import click
from rich.bar import Bar
from rich.console import Console, Group, RenderableType
from rich.layout import Layout
from rich.live import Live
from rich.table import Column, Table
from rich.text import Text

from gale.cli.command import Session, error_lines, interactive
from gale.cli.overview import fetch_overview
from gale.cli.rates import PACKETS, summed, with_rates
from gale.cli.status_tables import load_balancer_table, verdict_line
from gale.cli.subcommands.dataplane import Parts, read_counters
from gale.cli.tables import in_colour, members_cell, state_of
from gale.cli.wording import Wording
from gale.errors import RemoteError

TRAFFIC = {"flows": "new/s", "in_bytes": "bytes in/s", "out_bytes": "out/s"}
PACKET_RATES = {"in_packets": "packets in/s", "out_packets": "packets out/s"}
OTHER_TRAFFIC = ("no_service", "not_a_reply", "other_host")
"""These verdicts come last, because their packets, such as gale's own heartbeats, are neither forwarded nor lost."""
QUIT_KEYS = b"qQ"
_OVERHEAD_LINES = 6  # These screen lines are not rows: the four headings, the verdict and the last line.
_PACKET_RATES_FROM = 110  # A terminal needs this many columns to have space for PACKET_RATES.
_BARS_FROM = 130  # From this many columns on, each row ends in a bar with its share of the packets.
_BAR_SHARE = 0.6  # The bar takes this share of the columns beyond _PACKET_RATES_FROM, and the name takes the rest.

Rows = Mapping[str, Mapping[str, Any]]


@dataclass(frozen=True, slots=True)
class Reading:
    """A Reading is everything that the screen shows."""

    status: dict[str, Any]
    counted: Parts
    previous: Parts = field(default_factory=list)
    error: str = ""  # This says why the last attempt to replace this reading failed.


@click.command()
@click.option(
    "--interval",
    type=click.FloatRange(0.1, 3_600),
    default=1.0,
    show_default=True,
    help="Seconds between two updates.",
)
@interactive
async def top(session: Session, interval: float) -> None:
    """Show a live view of the cluster and its traffic.

    The view has load balancers, services, nodes and packet verdicts. The busiest come first, and as many are shown as
    fit on the terminal. A wide one also shows packet rates and bars. The first lines are those of `gale-ctl status`.
    Open connections are counted in mode l4 only, and are "-" while there is no count. Press q or Ctrl-C to quit.

    This needs a terminal. For files and pipes, use `gale-ctl counters --watch`.
    """
    if not (sys.stdin.isatty() and sys.stdout.isatty()):
        raise click.UsageError("top needs a terminal: use gale-ctl counters --watch for files and pipes")
    reading = await read(session, None)
    console = Console(emoji=False)

    def draw() -> None:
        with suppress(OSError):  # the terminal is gone
            columns, lines = os.get_terminal_size()  # Rich would prefer $COLUMNS and $LINES, which miss a resize.
            console.size = columns or 80, lines or 24
            live.update(screen(reading, console.width, console.height), refresh=True)

    async def follow() -> None:
        nonlocal reading
        while True:
            draw()
            await asyncio.sleep(interval)
            try:
                reading = await read(session, reading)
            except RemoteError as error:
                reading = replace(reading, error=f"not up to date: {error}")

    with terminal_events(draw) as left, Live(console=console, screen=True, auto_refresh=False) as live:
        following = asyncio.create_task(follow())
        following.add_done_callback(lambda _: left.set())
        await left.wait()
        if not following.cancel():
            following.result()  # This raises the error that has ended it.


async def read(session: Session, last: Reading | None) -> Reading:
    """Return the next reading. Raises RemoteError."""
    status, counted = await asyncio.gather(fetch_overview(session), read_counters(session, with_open=True))
    return Reading(status, counted, last.counted if last else [])


@contextmanager
def terminal_events(resized: Callable[[], None]) -> Iterator[asyncio.Event]:
    """Yield an event that is set when the user presses q or Ctrl-C, and call `resized` when the window changes.

    The terminal does not echo keys meanwhile.
    """
    loop = asyncio.get_running_loop()
    keyboard = sys.stdin.fileno()
    left = asyncio.Event()
    before = termios.tcgetattr(keyboard)

    def pressed() -> None:
        with suppress(OSError):  # the terminal is gone
            key = os.read(keyboard, 1)
            if key and key not in QUIT_KEYS:
                return
        left.set()

    tty.setcbreak(keyboard)
    mode = termios.tcgetattr(keyboard)
    # Otherwise Ctrl-C would discard a key that `pressed` is about to read, and that read would block.
    mode[tty.LFLAG] |= termios.NOFLSH
    mode[tty.CC][termios.VSUSP] = b"\0"  # Ctrl-Z would leave the shell on this screen, without a cursor.
    termios.tcsetattr(keyboard, termios.TCSANOW, mode)
    loop.add_reader(keyboard, pressed)
    for number in (signal.SIGINT, signal.SIGQUIT, signal.SIGTERM):
        loop.add_signal_handler(number, left.set)
    loop.add_signal_handler(signal.SIGWINCH, lambda: None if left.is_set() else resized())
    try:
        yield left
    finally:
        loop.remove_reader(keyboard)
        termios.tcsetattr(keyboard, termios.TCSADRAIN, before)


def screen(reading: Reading, width: int, height: int) -> RenderableType:
    """Build the whole screen. Every problem and row takes one line, so that the lines can be shared out exactly."""
    status, parts = reading.status, with_rates(reading.previous, reading.counted)
    answered = [part for part in parts if not part["error"]]
    members = {row["name"]: members_cell(row["states"], row["at_limit"]) for row in status["services"]}
    services = {**{name: {} for name in members}, **summed(answered, "services")}
    verdicts = {name: row for name, row in summed(answered, "verdicts").items() if row[PACKETS]}
    states = {node["id"]: in_colour(state_of(node)) for node in status["nodes"]}
    nodes = {**{name: {} for name in states}, **summed(answered, "nodes")}
    wrong = all_problems(status, parts, reading.error)
    wanted = len(wrong), len(services), len(nodes), len(verdicts)
    of_problems, of_services, of_nodes, of_verdicts = allocate_rows(
        wanted, height - _OVERHEAD_LINES - len(status["load_balancers"])
    )
    hidden = (
        f"{len(wrong) - of_problems} more problems: see gale-ctl cluster status; " if len(wrong) > of_problems else ""
    )
    load_balancers = load_balancer_table(status)
    for column in load_balancers.columns:
        column.no_wrap = True
    tables = Group(
        _line(status["verdict"], str(verdict_line(status).style)),
        *(_line(line, "red") for line in wrong[:of_problems]),
        load_balancers,
        traffic("service", services, open_connections(reading.counted, "service"), members, of_services, width),
        traffic("node", nodes, open_connections(reading.counted, "node"), states, of_nodes, width),
        verdict_rates(verdicts, of_verdicts, width),
    )
    layout = Layout()
    layout.split_column(Layout(tables), Layout(_line(f"{hidden}press q to quit", "red" if hidden else "dim"), size=1))
    return layout


def allocate_rows(wanted: Sequence[int], lines: int) -> list[int]:
    """Share the screen's lines equally among tables. The lines that a short table does not need go to the others."""
    given = list(wanted)
    for done, table in enumerate(sorted(range(len(wanted)), key=wanted.__getitem__)):
        given[table] = min(wanted[table], max(1, lines // (len(wanted) - done)))
        lines -= given[table]
    return given


def all_problems(status: dict[str, Any], parts: Parts, poll_error: str) -> list[str]:
    """Return one line for each problem, including the error of the last poll."""
    explained = {lb["address"] for lb in status["load_balancers"] if lb["reason"]}
    others = [part for part in parts if part["address"] not in explained]
    lines = [*filter(None, [poll_error]), *(problem["text"] for problem in status["problems"]), *error_lines(others)]
    return list(map(Wording.of(status), lines))


def open_connections(parts: Parts, kind: str) -> Mapping[str, int]:
    """Sum the open connections of each service or node. There is no sum while one load balancer has no count."""
    answered = [part for part in parts if not part["error"]]
    total = Counter[str]()
    if all(part["open_by_service"] for part in answered):
        for part in answered:
            total.update(part[f"open_by_{kind}"])
    return total


def traffic(
    kind: str, rows: Rows, opened: Mapping[str, int], states: Mapping[str, str], most: int, width: int
) -> Table:
    """Lay out the `most` busiest services or nodes, with their rates summed over all load balancers."""
    columns = TRAFFIC | PACKET_RATES if width >= _PACKET_RATES_FROM else TRAFFIC
    table = _table(
        _titled(kind, len(rows), most), ["members" if kind == "service" else "state", "open", *columns.values()], width
    )
    names = busiest(rows, "in_packets")[:most]
    for name, bar in zip(names, _bars(rows, names, "in_packets", width), strict=True):
        rates = rows[name].get("per_s") or {}
        cells = (amount(rates[key]) if key in rates else "" for key in columns)
        table.add_row(
            _line(name), states.get(name, "gone"), amount(opened[name]) if name in opened else "-", *cells, *bar
        )
    return table


def verdict_rates(rows: Rows, most: int, width: int) -> Table:
    """Lay out the `most` busiest verdicts."""
    table = _table(_titled("verdict", len(rows), most), ["packets/s", "packets total"], width)
    names = sorted(busiest(rows, PACKETS), key=lambda name: name in OTHER_TRAFFIC)[:most]
    for name, bar in zip(names, _bars(rows, names, PACKETS, width), strict=True):
        rates = rows[name]["per_s"]
        label = f"{name} (other traffic, left alone)" if name in OTHER_TRAFFIC else name
        table.add_row(label, amount(rates[PACKETS]) if rates else "", f"{rows[name][PACKETS]:,}", *bar)
    return table


def _table(title: str, headings: Sequence[str], width: int) -> Table:
    """Return a table as wide as the terminal, whose first column takes the space that the others leave."""
    table = Table(Column(title, no_wrap=True, ratio=1), box=None, expand=True, header_style="reverse")
    for heading in headings:
        table.add_column(heading, justify="right", no_wrap=True, min_width=5)
    if width >= _BARS_FROM:
        table.add_column(
            "share of packets", no_wrap=True, width=max(16, int(_BAR_SHARE * (width - _PACKET_RATES_FROM)))
        )
    return table


def _bars(rows: Rows, names: Sequence[str], key: str, width: int) -> list[list[Bar]]:
    """Return the last cell of each row, or no cell if the terminal is too narrow for bars."""
    rates = {name: (row.get("per_s") or {}).get(key, 0.0) for name, row in rows.items()}
    total = sum(rates.values()) or 1.0
    return [[Bar(total, 0, rates[name], color="cyan")] if width >= _BARS_FROM else [] for name in names]


def _line(text: str, style: str = "") -> Text:
    return Text(" ".join(text.split()), style, no_wrap=True, overflow="ellipsis")


def busiest(rows: Rows, key: str) -> Sequence[str]:
    """Return the names of the rows, sorted by their rate and then by their total."""

    def work(name: str) -> tuple[float, int]:
        return -((rows[name].get("per_s") or {}).get(key, 0.0)), -rows[name].get(key, 0)

    return sorted(sorted(rows), key=work)


def amount(number: float) -> str:
    """Format a number with three digits and an SI prefix, such as 950, 12.3k or 4.56M."""
    for unit in ("", "k", "M", "G"):
        if number < 999.5:
            return f"{number:.3g}{unit}"
        number /= 1_000
    return f"{number:,.0f}T"


def _titled(kind: str, total: int, most: int) -> str:
    return kind if total <= most else f"{kind} ({most} of {total})"
