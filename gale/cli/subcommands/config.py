"""gale-ctl config: shows, compares and checks configurations."""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import click
from rich.console import RenderableType
from rich.markup import escape
from rich.table import Column, Table

from gale.cli.command import Session, error_lines, query, require_answer
from gale.cli.config_check import check_lb_config
from gale.cli.lazy import LazyCommand, LazyGroup
from gale.cli.output import CommandResult, offline
from gale.cli.preflight import check_summary, lb_obstacles, warning_lines
from gale.cli.reload_preview import Preview, preview_lines, preview_request
from gale.config import LbConfig, load_lb
from gale.errors import ConfigError, RemoteError
from gale.rpc.to_dict import parts_to_dicts, to_dict
from gale.rpc.v1 import api_pb2 as pb

Part = Mapping[str, Any]

ABSENT = "absent"
KINDS = {"shared": "must agree", "own": "may differ"}
HISTORY_COMMANDS = {
    "export": LazyCommand(
        "gale.cli.subcommands.config_changes:config_export", "Print the configuration in force as an lb.toml."
    ),
    "history": LazyCommand(
        "gale.cli.subcommands.config_changes:config_history", "List the last changes of the configuration."
    ),
    "undo": LazyCommand(
        "gale.cli.subcommands.config_changes:config_undo",
        "Take the last change of the configuration back, or that of REVISION.",
    ),
}


@click.group(cls=LazyGroup, lazy=HISTORY_COMMANDS)
def config() -> None:
    """Show, compare, check and export configurations, and undo changes."""


@config.command("show")
@click.argument("load_balancer", required=False)
@query()
async def config_show(session: Session, load_balancer: str | None) -> CommandResult:
    """Show the configuration in force, of all load balancers or of one (its address).

    It includes defaults and leaves out secrets."""
    parts = await fetch_configurations(session)
    if load_balancer:
        parts = [part for part in parts if load_balancer in (part["address"], part["address"].rpartition(":")[0])]
        if not parts:
            raise ConfigError(f"{load_balancer}: no load balancer has this address: gale-ctl cluster status lists them")
        require_answer(parts)
    rows = [(kind, key) for kind in KINDS for key in sorted({key for part in parts for key in part[kind]})]
    return CommandResult({"load_balancers": parts}, lambda: config_table(parts, rows))


@config.command("diff")
@click.argument("file", type=click.Path(path_type=Path), required=False)
@query()
async def config_diff(session: Session, file: Path | None) -> CommandResult:
    """Show keys in which load balancers differ from each other, or from FILE on this machine.

    With FILE it also shows what a reload of that file would change in the cluster. The exit code 1 means that a key
    differs which must agree, or that a load balancer did not answer."""
    parts, preview = await fetch_configurations(session), None
    if file:
        parts.append(file_configuration(str(file), load_lb(file)))
        preview = await preview_reload(session, file)
    answered = [part for part in parts if not part["error"]]
    differences = [(kind, key) for kind in KINDS for key in differing(answered, kind)]
    data = [
        {
            "key": key,
            "must_agree": kind == "shared",
            "values": {part["address"]: part[kind].get(key) for part in answered},
        }
        for kind, key in differences
    ]
    errors = error_lines(parts)

    def lines() -> Iterable[RenderableType]:
        if differences:
            yield from config_table(parts, differences)
        else:
            yield from errors
            yield "no key differs"
        yield from preview_lines(preview) if preview else ()

    failed = bool(errors) or any(kind == "shared" for kind, _ in differences)
    return CommandResult(
        {"differences": data, "errors": errors} | ({"reload": preview} if preview else {}), lines, failed
    )


@config.command("check")
@click.argument("file", type=click.Path(path_type=Path))
@offline
def config_check(file: Path) -> CommandResult:
    """Check a configuration file of gale-lb, like gale-lb --check.

    The exit code 2 means that it is wrong."""
    settings = check_lb_config(file)
    obstacles = list(lb_obstacles(settings))
    lines = [
        f"{check_summary(file, obstacles)}; hash of the keys that must agree: {settings.shared.hash}",
        *(f"{file}: warning: {warning}" for warning in settings.warnings),
        *warning_lines(obstacles),
    ]
    data = {"file": str(file), "hash": settings.shared.hash, "warnings": [*settings.warnings], "obstacles": obstacles}
    return CommandResult(data, lambda: lines)


async def preview_reload(session: Session, file: Path) -> Preview:
    """Ask what a reload of a file would do. An older version cannot answer, and a reader's certificate may not ask."""
    try:
        return to_dict(await session.ask("PreviewReload", preview_request(file)))
    except RemoteError as error:
        return {"error": str(error)}


async def fetch_configurations(session: Session) -> list[dict[str, Any]]:
    """Raises RemoteError when no load balancer answers."""
    parts = parts_to_dicts(await session.ask("GetConfiguration", pb.GetConfigurationRequest()))
    require_answer(parts)
    for part in parts:
        part["serves"] = {service: places["places"] for service, places in part["serves"].items()}
    return parts


def file_configuration(name: str, settings: LbConfig) -> dict[str, Any]:
    return {"address": name, "error": "", "shared": settings.must_agree, "own": dict(settings.own)}


def differing(parts: Iterable[Part], kind: str) -> list[str]:
    """The keys whose values are not the same in all parts."""
    values: dict[str, list[str]] = {}
    configurations = [part[kind] for part in parts]
    for key in sorted({key for each in configurations for key in each}):
        values[key] = [each.get(key, ABSENT) for each in configurations]
    return [key for key, each in values.items() if len(set(each)) > 1]


def config_table(parts: Iterable[Part], rows: Iterable[tuple[str, str]]) -> Iterable[RenderableType]:
    """`rows`: the kind and the name of each key."""
    answered = [part for part in parts if not part["error"]]
    table = Table("key", "", *(Column(part["address"], overflow="fold") for part in answered), box=None)
    for kind, key in rows:
        values = [part[kind].get(key, ABSENT) for part in answered]
        style = "bold red" if kind == "shared" and len(set(values)) > 1 else ""
        table.add_row(escape(key), KINDS[kind], *map(escape, values), style=style)
    yield table
    for part in answered:
        yield from (f"{part['address']}: warning: {warning}" for warning in part.get("warnings", ()))
    yield from error_lines(parts)
