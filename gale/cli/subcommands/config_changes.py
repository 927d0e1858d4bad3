"""The commands of gale-ctl that change the cluster's configuration, export it, and tell its history."""

import asyncio
import json
import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import click
import tomli
from rich.markup import escape
from rich.table import Table

from gale.cli.command import ClickFunction, Command, Session, action, complete_service, query
from gale.cli.confirm import Confirmation, command_line, confirmed, dry_run_option, undo_lines, yes_option
from gale.cli.output import CommandResult, with_options
from gale.cli.subcommands.node import why_option
from gale.config.reading import read_toml
from gale.config.writing import to_toml
from gale.core.services.change import FILE, OPERATOR, change_of
from gale.core.services.keys import read_key
from gale.core.services.service import read_member
from gale.errors import ConfigError, RemoteError
from gale.rpc.client import TABLES_MAX, TOO_LONG, in_pieces
from gale.rpc.to_dict import to_dict
from gale.rpc.v1 import api_pb2 as pb

CHANGE_S = 60.0
APPLY_WAIT_S = 2.0
POLL_S = 0.05
ANY = "*"  # accepts all warnings

ChangeRequest = pb.ApplyConfigRequest | pb.UndoConfigRequest | pb.EditServiceRequest | pb.RemoveNodeRequest

owner_option = click.option(
    "--owner", default=OPERATOR, show_default=True, help="Whose services these are. Those of other owners stay."
)


def change(command: Command) -> ClickFunction:
    """Decorate a command that changes the configuration. It gets the arguments `confirmation` and `why`."""
    return with_options(action(timeout_s=CHANGE_S)(confirmed(command)), (dry_run_option, yes_option, why_option))


@click.command()
@click.argument("file", type=click.Path(path_type=Path))
@owner_option
@change
async def apply(session: Session, file: Path, **request: Any) -> CommandResult:
    """Make an owner's services those of a file.

    FILE has [[service]], [[node]] and [[floating_address]] as in lb.toml. The owner's other entries are removed."""
    return await _apply(session, tables=_checked(read_toml(file), f"{file}: "), prune=True, **request)


def listed(context: click.Context, parameter: click.Parameter, values: tuple[str, ...]) -> tuple[str, ...]:
    """Read a repeated argument. Each value may be a list with commas, as gale prints them."""
    words = tuple(word.strip() for value in values for word in value.split(",") if word.strip())
    if values and not words:
        raise click.BadParameter("it is empty")
    return words


def checked_members(context: click.Context, parameter: click.Parameter, values: tuple[str, ...]) -> tuple[str, ...]:
    try:
        return tuple(read_key("member", read_member, word).name for word in listed(context, parameter, values))
    except ValueError as error:
        raise click.BadParameter(str(error).removeprefix("member = ")) from None


def toml_keys(context: click.Context, parameter: click.Parameter, lines: tuple[str, ...]) -> dict[str, Any]:
    """Read arguments of the form KEY=VALUE. A value is written as in TOML."""
    keys: dict[str, Any] = {}
    for line in lines:
        name, equals, value = map(str.strip, line.partition("="))
        try:
            keys[name] = tomli.loads(f"value = {value}")["value"]
        except (ValueError, RecursionError):
            if not equals or value.startswith(("{", "[", '"')):
                raise click.BadParameter(
                    f"{line[:80]!r}: write e.g. slow_start=30s or 'check={{http=\"/up\"}}'"
                ) from None
            keys[name] = value  # a word needs no quotes
    return keys


@click.command("set")
@click.argument("name", metavar="SERVICE", shell_complete=complete_service)
@click.option("--port", type=int, help="The port that clients connect to.")
@click.option("--target-port", type=int, help="The port on the nodes. Default: the same.")
@click.option(
    "--node",
    "nodes",
    metavar="NODE[:PORT]",
    multiple=True,
    callback=listed,
    help="A name or an IPv4 address. Default: all nodes.",
)
@click.option("--address", "addresses", multiple=True, callback=listed, help="An address that clients connect to.")
@click.option("--protocol", "protocols", multiple=True, callback=listed, help="tcp, the default, or udp.")
@click.option("--mode", help="l2, l3 or l4, the default.")
@click.option(
    "--set", "others", metavar="KEY=VALUE", multiple=True, callback=toml_keys, help="Any other key of [[service]]."
)
@owner_option
@change
async def service_set(
    session: Session, others: dict[str, Any], owner: str, confirmation: Confirmation, why: str, **keys: Any
) -> CommandResult:
    """Add a service, or replace it whole.

    Keys that you leave out get their defaults. To keep them, use `service change` or `member add` instead. --node,
    --address, --protocol and --set can be repeated."""
    service = others | {key: value for key, value in keys.items() if value not in (None, ())}
    if not service.keys() & {"port", "ports"}:
        raise ConfigError(f"port: missing: {_instead_of_set(service)}")
    return await _apply(
        session, tables=_checked({"service": [service]}), owner=owner, confirmation=confirmation, why=why
    )


def _instead_of_set(service: Mapping[str, Any]) -> str:
    """Name the command that somebody probably wants who leaves the port out."""
    name, members = service["name"], service.get("nodes")
    wanted = f"to change one key of an existing service, run gale-ctl service change {name} KEY=VALUE"
    if isinstance(members, tuple):
        wanted = f"to add to an existing service, run gale-ctl member add {name} {' '.join(members)}"
    return f"service set defines a whole service, and drops what you leave out; {wanted}"


@click.command("remove")
@click.argument("name", metavar="SERVICE", shell_complete=complete_service)
@owner_option
@change
async def service_remove(session: Session, name: str, **request: Any) -> CommandResult:
    """Remove a service. Its open connections end."""
    return await _apply(session, f"no service is called {name}", remove=[f"service {name}"], **request)


@click.command("undo")
@click.argument("revision", type=click.IntRange(1, 0xFFFF_FFFF), required=False)
@change
async def config_undo(session: Session, confirmation: Confirmation, **request: Any) -> CommandResult:
    """Take the last change of the configuration back, or that of REVISION."""
    return await commit_change(session, "UndoConfig", pb.UndoConfigRequest(**request), confirmation)


@click.command("history")
@query()
async def config_history(session: Session) -> CommandResult:
    """List the last changes of the configuration."""
    revisions = to_dict(await session.ask("GetConfigHistory", pb.GetConfigHistoryRequest()))["revisions"]
    columns = ("revision", "time", "owner", "who", "summary", "why")
    table = Table(*columns, box=None)
    for each in revisions:
        table.add_row(*(escape(str(each[column])) for column in columns))
    return CommandResult(revisions, lambda: [table])


@click.command("export")
@click.option("--owner", default="", help="Only this owner's tables, as a file for gale-ctl apply.")
@query(timeout_s=CHANGE_S, watch=False)
async def config_export(session: Session, owner: str) -> CommandResult:
    """Print the configuration in force as an lb.toml.

    It has the keys of the load balancer that answers, and the passwords of checks."""
    answer = await session.ask("ExportConfig", pb.ExportConfigRequest(owner=owner))
    if owner and owner not in answer.owners:
        raise RemoteError(f"{owner} owns nothing: the owners are {', '.join(answer.owners)}")
    tables = json.loads(answer.tables)
    return CommandResult(tables, list, document=lambda: to_toml(tables, f"Revision {answer.revision}."))


def _checked(tables: Mapping[str, Any], where: str = "") -> str:
    """The tables as JSON. Raises ConfigError for faults that show without the cluster."""
    try:
        change_of(tables, OPERATOR, whole=False)
    except ValueError as error:
        raise ConfigError(f"{where}{error}" if where else str(error).removeprefix("service[0].")) from None
    text = json.dumps(tables, separators=(",", ":"))
    if len(text) > TABLES_MAX:
        raise ConfigError(f"{where}{TOO_LONG}")
    return text


async def _apply(session: Session, unchanged: str = "", *, confirmation: Confirmation, **request: Any) -> CommandResult:
    return await commit_change(session, "ApplyConfig", pb.ApplyConfigRequest(**request), confirmation, unchanged)


async def commit_change(
    session: Session, method: str, request: ChangeRequest, confirmation: Confirmation, unchanged: str = ""
) -> CommandResult:
    """Send a change. The load balancer holds it back if it has warnings, until the operator has seen them.

    An answer accepts only the warnings that were shown. If another change alters them meanwhile, they are shown again.
    `unchanged` explains an answer without differences."""
    request.dry_run, request.accept = confirmation.dry_run, "" if confirmation.prints else ANY
    while True:
        changed = await session.ask(
            method, in_pieces(request) if isinstance(request, pb.ApplyConfigRequest) else request
        )
        if changed.token or changed.dry_run:
            confirmation.warn(changed.warnings, changed.differences)
        if not changed.token:
            return await _result(session, changed, unchanged)
        request.accept = changed.token


async def _result(session: Session, changed: pb.ConfigChanged, unchanged: str) -> CommandResult:
    committed = changed.revision if changed.differences and not changed.dry_run else 0
    undo = command_line("config", "undo", str(committed)) if committed else ""
    pending = await pending_load_balancers(session) if committed else {}

    def lines() -> Iterable[str]:
        yield from changed.differences
        if not changed.differences:
            yield f"nothing changes: {unchanged or 'it is so already'}"
        elif changed.dry_run:
            yield "dry run: nothing was changed"
        elif committed:
            yield f"committed as revision {committed}"
        if changed.differences and changed.owner not in ("", FILE, OPERATOR):
            yield f"this belongs to {changed.owner}, whose next apply takes the change back unless it has it too"
        yield from (f"{address}: not carried out yet: {reason}" for address, reason in pending.items())
        yield from undo_lines(undo, changed.warnings)

    data = {name: value for name, value in to_dict(changed).items() if name != "token"}
    return CommandResult({**data, "pending": pending, "undo": undo}, lines)


async def pending_load_balancers(session: Session) -> dict[str, str]:
    """Wait a moment for the kernels. Returns load balancer -> why it does not serve the change yet."""
    end_s, first = time.monotonic() + APPLY_WAIT_S, None
    while True:
        try:
            status = await session.cluster_status()
        except RemoteError as error:  # the change is committed all the same
            return {"the cluster": str(error)}
        first, pending, waits = first or status, {}, False
        for lb in status["load_balancers"]:
            if lb["role"] in ("unreachable", "ignored"):
                pending[lb["address"]] = f"it is {lb['role']}"
            elif problem := next(filter(None, map(lb["problems"].get, ("services", "disk", "diverged"))), ""):
                pending[lb["address"]] = problem
            elif any(lb[key] < first[key] for key in ("applied_index", "generation")):
                pending[lb["address"]], waits = "it is still writing its maps", True
        if not waits or time.monotonic() > end_s:
            return pending
        await asyncio.sleep(POLL_S)
