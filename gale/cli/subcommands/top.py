"""Implements `gale-ctl top`, a full-screen live view of the cluster and its traffic."""

import asyncio
import os
import signal
import sys
import termios
import tty
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import click
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.markup import escape
from rich.table import Column, Table
from rich.text import Text

from gale.cli.command import Session, error_lines, interactive
from gale.cli.rates import PACKETS, summed, with_rates
from gale.cli.subcommands.dataplane import Parts, read_counters
from gale.cli.tables import in_colour, load_balancer_table, problem_lines, summary
from gale.errors import RemoteError
from gale.rpc.v1 import api_pb2 as pb

TRAFFIC = {"in_packets": "packets in/s", "in_bytes": "bytes in/s", "out_packets": "out/s", "out_bytes": "bytes out/s"}
TRAFFIC["flows"] = "new flows/s"
QUIT_KEYS = b"qQ"
_OVERHEAD_LINES = 8  # These screen lines are not rows: the table headings, the summary and the last line.
_ROWS_MIN = 3

Rows = Mapping[str, Mapping[str, Any]]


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

    The view has load balancers, services, nodes and verdicts. The busiest come first, and as many are shown as fit on
    the terminal. Problems are listed below the first line. Press q or Ctrl-C to quit.

    This needs a terminal. For files and pipes, use `gale-ctl counters --watch`.
    """
    if not (sys.stdin.isatty() and sys.stdout.isatty()):
        raise click.UsageError("top needs a terminal: use gale-ctl counters --watch for files and pipes")
    status, counted = await asyncio.gather(session.cluster_status(), read_counters(session))
    services = await service_names(session)
    listed_at = status["generation"]
    console = Console(emoji=False)
    parts = with_rates([], counted)
    poll_error = ""
    with quit_event() as left, Live(console=console, screen=True, auto_refresh=False) as live:
        while True:
            live.update(screen(status, parts, console.height, poll_error, services), refresh=True)
            with suppress(TimeoutError):
                await asyncio.wait_for(left.wait(), interval)
                return
            try:
                status, now = await asyncio.gather(session.cluster_status(), read_counters(session))
                if status["generation"] != listed_at:
                    services = await service_names(session)
                    listed_at = status["generation"]
            except RemoteError as error:
                poll_error = f"not up to date: {error}"
                continue
            parts = with_rates(counted, now)
            counted = now
            poll_error = ""


async def service_names(session: Session) -> list[str]:
    """Return all services. The counters leave out those that have had no traffic."""
    return [service.name for service in (await session.ask("GetServices", pb.GetServicesRequest())).services]


@contextmanager
def quit_event() -> Iterator[asyncio.Event]:
    """Yield an event that is set when the user presses q or Ctrl-C. The terminal does not echo keys meanwhile."""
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
    termios.tcsetattr(keyboard, termios.TCSANOW, mode)
    loop.add_reader(keyboard, pressed)
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, left.set)
    try:
        yield left
    finally:
        loop.remove_reader(keyboard)
        termios.tcsetattr(keyboard, termios.TCSADRAIN, before)


def screen(
    status: dict[str, Any], parts: Parts, height: int, poll_error: str = "", names: Sequence[str] = ()
) -> RenderableType:
    """Build the whole screen for a terminal of `height` lines. `names` are the names of all services."""
    answered = [part for part in parts if not part["error"]]
    services = {**{name: {} for name in names}, **summed(answered, "services")}
    verdicts = summed(answered, "verdicts")
    phases = {node["id"]: node["phase"] for node in status["nodes"]}
    nodes = {**{name: {} for name in phases}, **summed(answered, "nodes")}
    wrong = all_problems(status, parts, poll_error)
    used = _OVERHEAD_LINES + len(wrong) + len(status["load_balancers"])
    seen = sum(1 for counted in verdicts.values() if counted[PACKETS])
    of_services, of_nodes, of_verdicts = allocate_rows((len(services), len(nodes), seen), height - used)
    return Group(
        Text(summary(status), no_wrap=True, overflow="ellipsis"),
        *(Text(line, style="red") for line in wrong),
        load_balancer_table(status, in_brief=True),
        traffic("service", services, {}, of_services),
        traffic("node", nodes, phases, of_nodes),
        verdict_rates(verdicts, of_verdicts),
        Text("press q to quit", style="dim"),
    )


def allocate_rows(wanted: Sequence[int], lines: int) -> list[int]:
    """Share the screen's lines equally among tables. The lines that a short table does not need go to the others."""
    given = list(wanted)
    for done, table in enumerate(sorted(range(len(wanted)), key=wanted.__getitem__)):
        given[table] = min(wanted[table], max(_ROWS_MIN, lines // (len(wanted) - done)))
        lines -= given[table]
    return given


def all_problems(status: dict[str, Any], parts: Parts, poll_error: str) -> list[str]:
    """Return one line for each problem, including the error of the last poll."""
    reasons = {lb["address"]: lb["reason"] for lb in status["load_balancers"] if lb["reason"]}
    others = [part for part in parts if part["address"] not in reasons]
    reason_lines = (f"{lb}: {reason}" for lb, reason in reasons.items())
    return [*filter(None, [poll_error]), *reason_lines, *problem_lines(status), *error_lines(others)]


def traffic(kind: str, rows: Rows, phases: Mapping[str, str], most: int) -> Table:
    """Lay out the `most` busiest services or nodes, with their rates summed over all load balancers."""
    phase = ["phase"] if phases else []
    right = (Column(name, justify="right") for name in TRAFFIC.values())
    table = Table(_titled(kind, len(rows), most), *phase, *right, box=None)
    for name in busiest(rows, "in_packets")[:most]:
        rates = rows[name].get("per_s") or {}
        cells = (amount(rates[key]) if key in rates else "" for key in TRAFFIC)
        table.add_row(escape(name), *([in_colour(phases.get(name, "gone"))] if phases else []), *cells)
    return table


def verdict_rates(rows: Rows, most: int) -> Table:
    """Lay out the `most` busiest verdicts."""
    counted = {name: row for name, row in rows.items() if row[PACKETS]}
    right = (Column(name, justify="right") for name in ("packets/s", "packets total"))
    table = Table(_titled("verdict", len(counted), most), *right, box=None)
    for name in busiest(counted, PACKETS)[:most]:
        rates = counted[name]["per_s"]
        table.add_row(name, amount(rates[PACKETS]) if rates else "", f"{counted[name][PACKETS]:,}")
    return table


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
