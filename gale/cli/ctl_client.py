"""gale-ctl client: bans of clients' addresses and networks."""

import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import click
from rich.console import RenderableType
from rich.markup import escape
from rich.table import Table

from gale.cli.command import ClickFunction, Command, Session, action, query
from gale.cli.ctl_apply import CHANGE_S, not_carried_out
from gale.cli.ctl_commands import duration_ms, why_option
from gale.cli.output import CommandResult, with_options
from gale.config.text import decode
from gale.core.access.bans import bannable, in_parts, too_many
from gale.core.operator_commands import WHY_MAX
from gale.errors import ConfigError
from gale.files import read_bounded
from gale.rpc.to_dict import to_dict
from gale.rpc.v1 import api_pb2 as pb

FILE_MIB = 16
TABLE_MAX = 1_000  # rows; a longer table takes minutes to lay out
COLUMNS = ("network", "since", "until", "who", "why")


@click.group()
def client() -> None:
    """Ban clients from all services, and list the bans."""


def of_networks(command: Command) -> ClickFunction:
    networks = click.argument("networks", metavar="[NETWORK]...", nargs=-1)
    file = click.option("--file", type=click.Path(path_type=Path), help="A file with an address or network a line.")
    return with_options(action(timeout_s=CHANGE_S)(command), (networks, file, why_option))


@client.command()
@click.option(
    "--for", "for_ms", metavar="TIME", callback=duration_ms, help='Duration, e.g. "1h". Default: until unban.'
)
@of_networks
async def ban(session: Session, networks: tuple[str, ...], file: Path | None, for_ms: int, why: str) -> CommandResult:
    """Drop all packets of addresses or networks, on every load balancer. Their open connections end."""
    return await _set_bans(session, _read(networks, file), True, why, for_ms)


@client.command()
@of_networks
async def unban(session: Session, networks: tuple[str, ...], file: Path | None, why: str) -> CommandResult:
    """Lift the bans of exactly these addresses or networks."""
    return await _set_bans(session, _read(networks, file), False, why)


@client.command("list")
@click.argument("address", default="")
@click.option("--limit", type=click.IntRange(0, 1 << 31), default=100, show_default=True, help="The most bans; 0: all.")
@query(timeout_s=CHANGE_S)
async def client_list(session: Session, address: str, limit: int) -> CommandResult:
    """List the bans, the newest first, or those that hold ADDRESS."""
    answer = to_dict(await session.ask("GetClientBans", pb.GetClientBansRequest(client=address, most=limit)))
    rows = [[_until(each) if name == "until" else each[name] for name in COLUMNS] for each in answer["bans"]]
    if len(rows) > TABLE_MAX:
        return CommandResult(answer, list, document=lambda: "".join("\t".join(row) + "\n" for row in rows))

    def shown() -> Iterable[RenderableType]:
        table = Table(*COLUMNS, box=None)
        for row in rows:
            table.add_row(*map(escape, row))
        yield table if rows else f"{address} is not banned" if address else "no client is banned"
        if not address and len(rows) < answer["total"]:
            yield f"{len(rows)} of {answer['total']} bans: --limit 0 shows all"

    return CommandResult(answer, shown)


def _read(networks: tuple[str, ...], file: Path | None) -> list[str]:
    """Raises ConfigError."""
    written = dict.fromkeys(networks, "")  # -> where
    try:
        lines = decode(read_bounded(file, FILE_MIB), b"#;").split("\n") if file else []
    except (OSError, ValueError) as error:
        raise ConfigError(f"{file}: {getattr(error, 'strerror', error)}") from None
    for number, line in enumerate(lines, 1):
        if text := re.split("[#;]", line, maxsplit=1)[0].strip():
            written.setdefault(text, f"{file}, line {number}: ")
    if reason := too_many(len(written)) if written else "name an address or a network, or a --file with some":
        raise ConfigError(reason)
    found = []
    for text, where in written.items():
        try:
            found.append(bannable(text))
        except ValueError as error:
            raise ConfigError(f"{where}{error}") from None
    return list(dict.fromkeys(found))


async def _set_bans(session: Session, networks: list[str], on: bool, why: str, for_ms: int = 0) -> CommandResult:
    why = why[:WHY_MAX].encode(errors="replace").decode()
    pieces = (pb.SetClientBansRequest(networks=part, on=on, for_ms=for_ms, why=why) for part in in_parts(networks))
    answer = to_dict(await session.ask("SetClientBans", pieces))
    pending, bans = await not_carried_out(session), {each["network"]: each for each in answer["bans"]}

    def lines() -> Iterable[str]:
        whom = f"client {networks[0]}" if len(networks) == 1 else f"{len(networks)} networks"
        if on:
            yield f"{whom}: banned until {_until(bans[networks[0]]) if networks[0] in bans else 'now'}"
        else:
            lifted = "ban lifted" if len(networks) == 1 else f"bans lifted: {answer['changed']}"
            yield f"{whom}: {lifted if answer['changed'] else 'no such ban'}"
            yield from (f"still banned as part of {wider}, until {_until(each)}" for wider, each in bans.items())
        yield from (f"{address}: not carried out yet: {reason}" for address, reason in pending.items())

    return CommandResult({**answer, "pending": pending}, lines)


def _until(banned: Mapping[str, Any]) -> str:
    return str(banned["until"] or "unban")
