"""Implements `gale-ctl config show`, `diff` and `check`."""

from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import click
from rich.console import RenderableType
from rich.markup import escape
from rich.table import Column, Table

from gale.cli.command import Session, complete_load_balancer, error_lines, query, require_answer
from gale.cli.config_check import check_lb_config
from gale.cli.lazy import LazyCommand, LazyGroup
from gale.cli.output import CommandResult, offline
from gale.cli.preflight import check_summary, lb_obstacles, warning_lines
from gale.cli.reload_preview import Preview, preview_lines, preview_request
from gale.config import LbConfig, load_lb
from gale.core.config.config_change import OPERATOR
from gale.core.text.host_port import host_of
from gale.core.text.listing import join_some
from gale.errors import ConfigError, RemoteError
from gale.rpc.to_dict import parts_to_dicts, to_dict
from gale.rpc.v1 import api_pb2 as pb

Part = Mapping[str, Any]

ABSENT = "absent"
OWNED_SHOWN = 20
KINDS = {"shared": "shared", "own": "may differ"}
HISTORY_COMMANDS = {
    "adopt": LazyCommand("config_changes:config_adopt", "Hand services that were made with gale-ctl to lb.toml."),
    "export": LazyCommand("config_changes:config_export", "Print the current configuration as an lb.toml."),
    "history": LazyCommand("config_changes:config_history", "List the recent configuration changes."),
    "undo": LazyCommand("config_changes:config_undo", "Undo the last configuration change, or an earlier revision."),
}


@click.group(cls=LazyGroup, lazy=HISTORY_COMMANDS)
def config() -> None:
    """Inspect the configuration, and undo changes to it."""


@config.command("show")
@click.argument("load_balancer", required=False, shell_complete=complete_load_balancer)
@query()
async def config_show(session: Session, load_balancer: str | None) -> CommandResult:
    """Show the configuration that the load balancers are using.

    With LOAD_BALANCER, a name or an IP address, show only that one. The output includes default values and leaves out
    secrets. Each key is marked as shared by all load balancers, or as one that may differ. Entries that do not
    belong to lb.toml are listed last, with their owners.
    """
    parts = await fetch_configurations(session)
    if load_balancer:
        by_name = {name: address for address, name in (await session.names()).items()}
        wanted = by_name.get(load_balancer, load_balancer)
        parts = [part for part in parts if wanted in (part["address"], host_of(part["address"]))]
        if not parts:
            raise ConfigError(f"{load_balancer}: no load balancer has this address or name: gale-ctl status lists them")
        require_answer(parts)
    rows = [(kind, key) for kind in KINDS for key in sorted({key for part in parts for key in part[kind]})]
    named = await session.named(parts)
    return CommandResult(
        {"load_balancers": parts}, lambda: [*config_table(named, rows), *owner_lines(other_entries(parts))]
    )


@config.command("diff")
@click.argument("file", type=click.Path(path_type=Path), required=False)
@query()
async def config_diff(session: Session, file: Path | None) -> CommandResult:
    """Show where configurations differ from each other or from a file.

    Without FILE, this compares the load balancers with each other. FILE is an lb.toml on this machine. With it, the
    command also shows what a reload of that file would change in the cluster, or why it would be refused. It assumes
    that the load balancer that answers is the one that reloads. This preview needs an operator's rights, and is the
    field `reload` in JSON. Other owners' entries are compared only if FILE has copies of them.

    Exit code 1 means that a shared key differs, or that a load balancer did not answer.

    \b
    Example:
      gale-ctl config diff /etc/gale/lb.toml
    """
    parts = await fetch_configurations(session)
    others = other_entries(parts)
    preview = copies = None
    if file:
        settings = load_lb(file)
        copies = settings.shared.entries
        copied = {key: text for other in others if other["entry"] in copies for key, text in other["keys"].items()}
        parts = [part | {"shared": copied | part["shared"]} for part in parts]
        parts.append(file_configuration(str(file), settings))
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
    wording = await session.wording()
    named = wording.parts(parts)
    errors = error_lines(named)

    def lines() -> Iterable[RenderableType]:
        if differences:
            yield from config_table(named, differences)
        else:
            yield from errors
            yield "no key differs"
        yield from owner_lines(others, copies) if file else ()
        yield from preview_lines(preview, wording.names) if preview else ()

    failed = bool(errors) or any(kind == "shared" for kind, _ in differences)
    return CommandResult(
        {"differences": data, "errors": errors} | ({"reload": preview} if preview else {}), lines, failed
    )


@config.command("check")
@click.argument("file", type=click.Path(path_type=Path))
@offline
def config_check(file: Path) -> CommandResult:
    """Check an lb.toml without contacting a load balancer.

    This checks the file and this machine, as `gale-lb --check` does, but it neither tries the kernel nor previews a
    reload. `config diff FILE` shows that preview. Anything on this machine that would keep gale-lb from working is only
    a warning, because the file may be meant for another machine.

    Exit code 2 means that the file is invalid. Exit code 1 means that its certificates are unusable, or cannot be read
    here.

    \b
    Example:
      gale-ctl config check /etc/gale/lb.toml
    """
    settings = check_lb_config(file)
    obstacles = list(lb_obstacles(settings))
    lines = [
        f"{check_summary(file, obstacles)}; hash of the shared keys: {settings.shared.hash}",
        *(f"{file}: warning: {warning}" for warning in settings.warnings),
        *warning_lines(obstacles),
    ]
    data = {"file": str(file), "hash": settings.shared.hash, "warnings": [*settings.warnings], "obstacles": obstacles}
    return CommandResult(data, lambda: lines)


def other_entries(parts: Iterable[Part]) -> Sequence[Part]:
    """Return the entries that do not belong to lb.toml. All load balancers have the same, but older ones list none."""
    return next((part["other_entries"] for part in parts if part["other_entries"]), ())


def owner_lines(others: Iterable[Part], copies: Container[str] | None = None) -> Iterator[str]:
    """Say which entries belong to other owners than lb.toml. `copies` has the labels of a file's entries."""
    groups: dict[tuple[str, bool], list[str]] = {}
    for other in others:
        groups.setdefault((other["owner"], other["entry"] in (copies or ())), []).append(other["entry"])
    for (owner, is_copied), entries in groups.items():
        where = ""
        if copies is not None:
            where = ", and only copied in the file" if is_copied else ", and not in the file"
        yield escape(f"owned by {owner}{where}: {join_some(entries, OWNED_SHOWN)}")
    if copies is not None and any(owner == OPERATOR for owner, _ in groups):
        yield f"gale-ctl config adopt hands the entries of {OPERATOR} to lb.toml"


async def preview_reload(session: Session, file: Path) -> Preview:
    """Ask what a reload of the file would do.

    The result has only an "error" if the load balancer is too old to answer, or if the caller is only a reader.
    """
    try:
        return to_dict(await session.ask("PreviewReload", preview_request(file)))
    except RemoteError as error:
        return {"error": str(error)}


async def fetch_configurations(session: Session) -> list[dict[str, Any]]:
    """Return the configuration of every load balancer. Raises RemoteError if none of them answers."""
    parts = parts_to_dicts(await session.ask("GetConfiguration", pb.GetConfigurationRequest(other_entries=True)))
    require_answer(parts)
    for part in parts:
        part["serves"] = {service: endpoints["places"] for service, endpoints in part["serves"].items()}
    return parts


def file_configuration(name: str, settings: LbConfig) -> dict[str, Any]:
    """Describe a file in the same form as a load balancer's configuration, so that the two can be compared."""
    return {"address": name, "error": "", "shared": settings.must_agree, "own": dict(settings.own)}


def differing(parts: Iterable[Part], kind: str) -> list[str]:
    """Return the keys of one kind, "shared" or "own", whose values are not the same everywhere."""
    configurations = [part[kind] for part in parts]
    keys = sorted({key for configuration in configurations for key in configuration})
    return [key for key in keys if len({configuration.get(key, ABSENT) for configuration in configurations}) > 1]


def config_table(parts: Iterable[Part], rows: Iterable[tuple[str, str]]) -> Iterable[RenderableType]:
    """Yield a table with a column for each load balancer, then warnings and errors. Each row is a (kind, key) pair."""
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
