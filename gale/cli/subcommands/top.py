"""gale-ctl top: a full-screen view of the cluster and its traffic.

The busiest rows come first, as many as fit on the terminal. Problems are listed below the first line.
"""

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
_OVERHEAD_LINES = 8  # lines that are no rows: heads of tables, the summary, the last line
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
    """Watch the cluster and its traffic: load balancers, nodes, rates and verdicts, busiest first.

    Press q or Ctrl-C to leave. It needs a terminal; use gale-ctl counters --watch for files and pipes."""
    if not (sys.stdin.isatty() and sys.stdout.isatty()):
        raise click.UsageError("top needs a terminal: use gale-ctl counters --watch for files and pipes")
    status, counted = await asyncio.gather(session.cluster_status(), read_counters(session))
    services, listed_at = await service_names(session), status["generation"]
    console, parts, poll_error = Console(emoji=False), with_rates([], counted), ""
    with quit_event() as left, Live(console=console, screen=True, auto_refresh=False) as live:
        while True:
            live.update(screen(status, parts, console.height, poll_error, services), refresh=True)
            with suppress(TimeoutError):
                await asyncio.wait_for(left.wait(), interval)
                return
            try:
                status, now = await asyncio.gather(session.cluster_status(), read_counters(session))
                if status["generation"] != listed_at:
                    services, listed_at = await service_names(session), status["generation"]
            except RemoteError as error:
                poll_error = f"not up to date: {error}"
                continue
            parts, counted, poll_error = with_rates(counted, now), now, ""


async def service_names(session: Session) -> list[str]:
    """Return all services. The counters leave out those that have had no traffic."""
    return [each.name for each in (await session.ask("GetServices", pb.GetServicesRequest())).services]


@contextmanager
def quit_event() -> Iterator[asyncio.Event]:
    """The event is set by q and Ctrl-C. Keys are not echoed until the end."""
    loop, keyboard, left = asyncio.get_running_loop(), sys.stdin.fileno(), asyncio.Event()
    before = termios.tcgetattr(keyboard)

    def pressed() -> None:
        with suppress(OSError):  # the terminal is gone
            key = os.read(keyboard, 1)
            if key and key not in QUIT_KEYS:
                return
        left.set()

    tty.setcbreak(keyboard)
    mode = termios.tcgetattr(keyboard)
    mode[tty.LFLAG] |= termios.NOFLSH  # Ctrl-C would drop a key that `pressed` is about to read, and that would wait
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
    """The whole screen. `height` is the terminal's, in lines, and `names` are those of all services."""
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
        Text("q leaves", style="dim"),
    )


def allocate_rows(wanted: Sequence[int], room: int) -> list[int]:
    """Share the screen's lines equally among tables. The lines that a short table does not need go to the others."""
    given = list(wanted)
    for done, table in enumerate(sorted(range(len(wanted)), key=wanted.__getitem__)):
        given[table] = min(wanted[table], max(_ROWS_MIN, room // (len(wanted) - done)))
        room -= given[table]
    return given


def all_problems(status: dict[str, Any], parts: Parts, poll_error: str) -> list[str]:
    """Every problem, one line each."""
    reasons = {lb["address"]: lb["reason"] for lb in status["load_balancers"] if lb["reason"]}
    others = [part for part in parts if part["address"] not in reasons]
    told = (f"{lb}: {reason}" for lb, reason in reasons.items())
    return [*filter(None, [poll_error]), *told, *problem_lines(status), *error_lines(others)]


def traffic(kind: str, rows: Rows, phases: Mapping[str, str], most: int) -> Table:
    """The busiest rows, with the rates of all load balancers together."""
    phase = ["phase"] if phases else []
    right = (Column(name, justify="right") for name in TRAFFIC.values())
    table = Table(_titled(kind, len(rows), most), *phase, *right, box=None)
    for name in busiest(rows, "in_packets")[:most]:
        rates = rows[name].get("per_s") or {}
        cells = (amount(rates[key]) if key in rates else "" for key in TRAFFIC)
        table.add_row(escape(name), *([in_colour(phases.get(name, "gone"))] if phases else []), *cells)
    return table


def verdict_rates(rows: Rows, most: int) -> Table:
    counted = {name: row for name, row in rows.items() if row[PACKETS]}
    right = (Column(name, justify="right") for name in ("packets/s", "packets total"))
    table = Table(_titled("verdict", len(counted), most), *right, box=None)
    for name in busiest(counted, PACKETS)[:most]:
        rates = counted[name]["per_s"]
        table.add_row(name, amount(rates[PACKETS]) if rates else "", f"{counted[name][PACKETS]:,}")
    return table


def busiest(rows: Rows, key: str) -> Sequence[str]:
    """Names, sorted by their rate, then by their total."""

    def work(name: str) -> tuple[float, int]:
        return -((rows[name].get("per_s") or {}).get(key, 0.0)), -rows[name].get(key, 0)

    return sorted(sorted(rows), key=work)


def amount(number: float) -> str:
    """Three digits and a unit: 950, 12.3k, 4.56M."""
    for unit in ("", "k", "M", "G"):
        if number < 999.5:
            return f"{number:.3g}{unit}"
        number /= 1_000
    return f"{number:,.0f}T"


def _titled(kind: str, there: int, most: int) -> str:
    return kind if there <= most else f"{kind} ({most} of {there})"
