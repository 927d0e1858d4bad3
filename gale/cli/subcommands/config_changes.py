"""Implements the gale-ctl commands that change the cluster's configuration, export it, and list its history."""

import asyncio
import json
import re
import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, get_origin, get_type_hints

import click
import tomli
from rich.markup import escape
from rich.table import Table

from gale.cli.command import ClickFunction, Command, Session, action, complete_service, query
from gale.cli.confirm import Confirmation, command_line, confirmed, dry_run_option, undo_lines, yes_option
from gale.cli.output import CommandResult, with_options
from gale.cli.progress import progress
from gale.cli.subcommands.node import why_option
from gale.cli.subcommands.serving import wait_until_serving
from gale.config.limits import limited_toml
from gale.config.reading import read_toml
from gale.config.writing import to_toml
from gale.core.config.config_change import FILE, OPERATOR, change_of
from gale.core.config.keys import keys_of, read_key
from gale.core.config.service import Service, read_member
from gale.core.text.listing import join_some
from gale.errors import ConfigError, GaleError, RemoteError
from gale.net.released_texts import is_loading
from gale.rpc.client import TABLES_MAX, TOO_LONG, ChangeRequest, in_pieces
from gale.rpc.to_dict import to_dict
from gale.rpc.v1 import api_pb2 as pb

CHANGE_S = 60.0
POLL_S = 0.1
WRITING = "it is still loading its programs or writing its maps"
SILENT = "it is running and follows the leader, but has not confirmed the change in time"
DOWN = "it is down or cut off, and applies the change when it is back"
IGNORED = "it is ignored"
ANY = "*"  # As the value of `accept`, this accepts all warnings.
LIST_KEYS = {
    name for name, (field, _) in keys_of(Service).items() if get_origin(get_type_hints(Service)[field]) is tuple
}

owner_option = click.option(
    "--owner",
    default=OPERATOR,
    show_default=True,
    help="Owner of the entries. Entries that belong to other owners are not changed.",
)


def change(command: Command) -> ClickFunction:
    """Decorate a command that changes the configuration. It gets the arguments `confirmation` and `why`."""
    return with_options(action(timeout_s=CHANGE_S)(confirmed(command)), (dry_run_option, yes_option, why_option))


@click.command()
@click.argument("file", type=click.Path(path_type=Path))
@owner_option
@change
async def apply(session: Session, file: Path, **request: Any) -> CommandResult:
    """Replace an owner's services with those in a file.

    FILE contains [[service]], [[node]] and [[floating_address]] tables, written as in lb.toml. Entries of this owner
    that are not in FILE are removed, so check with --dry-run first. `config export --owner` prints a file to start
    from. One change can be up to 8 MiB.

    \b
    Example:
      gale-ctl apply services.toml --owner shop --dry-run
    """
    return await _apply(session, tables=_checked(read_toml(file), f"{file}: "), prune=True, **request)


def listed(context: click.Context, parameter: click.Parameter, values: tuple[str, ...]) -> tuple[str, ...]:
    """Parse a repeatable argument, in which each value may be a comma-separated list."""
    words = tuple(word.strip() for value in values for word in value.split(",") if word.strip())
    if values and not words:
        raise click.BadParameter("the list is empty")
    return words


def checked_members(context: click.Context, parameter: click.Parameter, values: tuple[str, ...]) -> tuple[str, ...]:
    """Validate arguments of the form NODE[:PORT], and return the members' names."""
    try:
        return tuple(read_key("member", read_member, word).name for word in listed(context, parameter, values))
    except ValueError as error:
        raise click.BadParameter(str(error).removeprefix("member = ")) from None


def toml_keys(context: click.Context, parameter: click.Parameter, lines: tuple[str, ...]) -> dict[str, Any]:
    """Parse arguments of the form KEY=VALUE, where VALUE is a TOML value, a bare word or a list of bare words."""
    keys: dict[str, Any] = {}
    for line in lines:
        name, equals, text = map(str.strip, line.partition("="))
        try:
            value = tomli.loads(limited_toml(f"value = {text}"))["value"]
        except ValueError:
            if not equals or re.match(r"""\[?\s*[{"]""", text):
                example = "slow_start=30s, server_names=a.example.com,b.example.com or 'check={http=\"/up\"}'"
                raise click.BadParameter(f"{line[:80]!r}: write e.g. {example}") from None
            value = text  # a word needs no quotes
        if name in LIST_KEYS and not isinstance(value, list):
            value = [value] if isinstance(value, dict) else _words(value if isinstance(value, str) else text)
        if name in LIST_KEYS and not text:
            raise click.BadParameter(f"{name}: the value is missing: write {name}=[] for an empty list")
        keys[name] = value
    return keys


def _words(text: str) -> list[str]:
    """Split "a,b" or "[a,b]". The brackets of an IPv6 address with a port, as in [2001:db8::1]:80, stay."""
    if enclosed := re.fullmatch(r"\[((?:[^][]|\[[^][]*\])*)\]", text):
        text = enclosed[1]
    return [word.strip() for word in text.removesuffix(",").split(",")]


@click.command("set")
@click.argument("name", metavar="SERVICE", shell_complete=complete_service)
@click.option("--port", type=int, help="Port that clients connect to. Required, unless you set `ports` with --set.")
@click.option("--target-port", type=int, help="Port on the nodes. Default: the same as --port.")
@click.option(
    "--node",
    "nodes",
    metavar="NODE[:PORT]",
    multiple=True,
    callback=listed,
    help="Backend server, as a node's name, an address, or dns+HOST for a host name. Default: all nodes.",
)
@click.option(
    "--address",
    "addresses",
    metavar="ADDRESS",
    multiple=True,
    callback=listed,
    help="Address that clients connect to. Default: the floating addresses, or without any, each load balancer's own.",
)
@click.option(
    "--protocol", "protocols", metavar="PROTOCOL", multiple=True, callback=listed, help="tcp (the default) or udp."
)
@click.option(
    "--mode",
    metavar="MODE",
    help="Forwarding mode: l4 (NAT, the default), l3 (IPIP tunnel) or l2 (direct server return).",
)
@click.option(
    "--set",
    "others",
    metavar="KEY=VALUE",
    multiple=True,
    callback=toml_keys,
    help="Set any other key of [[service]], such as slow_start=30s, check.http=/up or server_names=shop.example.com.",
)
@owner_option
@change
async def service_set(
    session: Session, others: dict[str, Any], owner: str, confirmation: Confirmation, why: str, **keys: Any
) -> CommandResult:
    """Add a service, or replace its whole definition.

    Keys that you leave out are reset to their defaults. To keep them, use `service change` or `member add` instead. A
    script that leaves out the service's `allow` or `deny` needs --yes. You can repeat --node, --address, --protocol and
    --set. The first three also take comma-separated lists.

    The command returns when the service is ready for clients, or else says why it is not. The exit code is 0 also if
    its servers fail their health checks, because they may be started later; scripts can read `serving` in the JSON.
    Exit code 1 after "committed" means that a load balancer that is up has not applied the change.

    \b
    Example:
      gale-ctl service set web --port 443 --target-port 8443 --node 10.0.0.5,10.0.0.6:9443
    """
    service = others | {key: value for key, value in keys.items() if value not in (None, ())}
    for name in [name for name in service if name.startswith("check.")]:
        if isinstance(check := service.setdefault("check", {}), dict):
            check[name.removeprefix("check.")] = service.pop(name)
    if not service.keys() & {"port", "ports"}:
        raise ConfigError(f"port: missing: {_instead_of_set(service)}")
    request = pb.ApplyConfigRequest(tables=_checked({"service": [service]}), owner=owner, why=why)
    return await commit_change(session, "ApplyConfig", request, confirmation, service=service["name"])


def _instead_of_set(service: Mapping[str, Any]) -> str:
    """Suggest the command that the user probably meant, after `service set` without a port."""
    name = service["name"]
    members = service.get("nodes")
    wanted = f"to change one key of an existing service, run gale-ctl service change {name} KEY=VALUE"
    if isinstance(members, tuple):
        wanted = f"to add to an existing service, run gale-ctl member add {name} {' '.join(members)}"
    return f"service set defines a whole service, and resets the keys that you leave out; {wanted}"


@click.command("remove")
@click.argument("name", metavar="SERVICE", shell_complete=complete_service)
@owner_option
@change
async def service_remove(session: Session, name: str, **request: Any) -> CommandResult:
    """Remove a service.

    Its open connections end. In mode l4, both the client and the server get a reset.

    \b
    Example:
      gale-ctl service remove web
    """
    return await _apply(session, f"no service is called {name}", remove=[f"service {name}"], **request)


@click.command("undo")
@click.argument("revision", type=click.IntRange(1, 0xFFFF_FFFF), required=False)
@change
async def config_undo(session: Session, confirmation: Confirmation, **request: Any) -> CommandResult:
    """Undo the last configuration change, or an earlier revision.

    `config history` lists the revisions. A revision cannot be undone if a later one has changed the same entries. The
    undo is itself a new revision, so a second `config undo` restores the change. Configuration files are not modified,
    and connections that have ended do not come back.

    \b
    Example:
      gale-ctl config undo 7 --why "wrong port"
    """
    return await commit_change(session, "UndoConfig", pb.UndoConfigRequest(**request), confirmation)


@click.command("adopt")
@click.argument("services", metavar="[SERVICE]...", nargs=-1, shell_complete=complete_service)
@click.option("--owner", default=OPERATOR, show_default=True, help="Present owner of the services.")
@change
async def config_adopt(session: Session, confirmation: Confirmation, **request: Any) -> CommandResult:
    """Hand services that were made with gale-ctl to lb.toml.

    Without SERVICE, this hands over all services, nodes and floating addresses of the owner. They stay as they are, so
    clients notice nothing. No file is modified: save the output of `config export` as lb.toml afterwards, and reload.
    From then on you change and remove them in that file, and `service set` and `service remove` refuse to touch them.

    \b
    Example:
      gale-ctl config adopt web
    """
    unchanged = f"{request['owner']} has nothing left to hand to {FILE}"
    return await commit_change(session, "AdoptConfig", pb.AdoptConfigRequest(**request), confirmation, unchanged)


@click.command("history")
@query()
async def config_history(session: Session) -> CommandResult:
    """List the recent configuration changes.

    Each revision shows when it was made, by whom, what changed and why. The cluster keeps the last 100 revisions, or
    fewer if they are large.
    """
    revisions = to_dict(await session.ask("GetConfigHistory", pb.GetConfigHistoryRequest()))["revisions"]
    columns = ("revision", "time", "owner", "who", "summary", "why")
    table = Table(*columns, box=None)
    for revision in revisions:
        table.add_row(*(escape(str(revision[column])) for column in columns))
    return CommandResult(revisions, lambda: [table])


@click.command("export")
@click.option("--owner", default="", help="Print only this owner's entries, as a file for `gale-ctl apply`.")
@query(timeout_s=CHANGE_S, watch=False)
async def config_export(session: Session, owner: str) -> CommandResult:
    """Print the current configuration as an lb.toml.

    The output has the entries of all owners, and the machine-specific keys of the load balancer that answers. It
    includes the passwords of health checks, so a reader's certificate is not enough.

    You can save it as that machine's lb.toml, edit it, and reload. Other owners' entries are only copies there, and
    deleting one removes nothing. An edit of a service that was made with gale-ctl hands it to the file, as `config
    adopt` does. An edit of any other copy is refused.

    \b
    Example:
      gale-ctl config export --owner shop > services.toml
    """
    answer = await session.ask("ExportConfig", pb.ExportConfigRequest(owner=owner))
    if owner and owner not in answer.owners:
        raise RemoteError(f"{owner} owns nothing: the owners are {', '.join(answer.owners)}")
    tables = json.loads(answer.tables)
    comments = [f"Revision {answer.revision}."]
    if not owner and (others := [other for other in answer.owners if other != FILE]):
        comments.append(f"The entries of {join_some(others)} are only copies here: gale-ctl config show lists them.")
    return CommandResult(tables, list, document=lambda: to_toml(tables, *comments))


def _checked(tables: Mapping[str, Any], where: str = "") -> str:
    """Validate the tables as far as possible without the cluster, and return them as JSON. Raises ConfigError."""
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
    session: Session,
    method: str,
    request: ChangeRequest,
    confirmation: Confirmation,
    unchanged: str = "",
    service: str = "",
) -> CommandResult:
    """Send a change, and send it again with a token if the operator had to accept warnings first.

    The load balancer holds back a change that has warnings. The token accepts only the warnings that were shown, so if
    another change alters them in the meantime, they are shown again. `unchanged` is the explanation to print if there
    are no differences. With `service`, the command also waits until that service works.
    """
    request.dry_run = confirmation.dry_run
    request.accept = "" if confirmation.prints or confirmation.is_unattended else ANY
    while True:
        messages = in_pieces(request) if isinstance(request, pb.ApplyConfigRequest) else request
        changed = await session.ask(method, messages)
        if changed.dropped_lists and confirmation.is_unattended:
            raise GaleError(f"{changed.dropped_lists[0]}: nothing was changed; repeat the list, or add --yes")
        if changed.token or changed.dry_run:
            confirmation.warn(await session.worded(changed.warnings), changed.differences)
        if not changed.token:
            return await _result(session, changed, unchanged, service)
        request.accept = changed.token


async def _result(session: Session, changed: pb.ConfigChanged, unchanged: str, service: str) -> CommandResult:
    """Describe the outcome of a change, after waiting for the load balancers to apply it."""
    committed = changed.revision if changed.differences and not changed.dry_run else 0
    undo = command_line("config", "undo", str(committed)) if committed else ""
    pending = {} if changed.dry_run else await pending_load_balancers(session)
    serving = None
    if service and not changed.dry_run and not is_unfinished(pending):
        serving = await wait_until_serving(session, service)
        pending = await pending_load_balancers(session)  # The results of the checks have to reach the kernels too.
    not_applied = await session.worded(pending_lines(pending))

    def lines() -> Iterable[str]:
        yield from changed.differences
        if not changed.differences:
            yield f"nothing changes: {unchanged or 'this is already in effect'}"
        elif changed.dry_run:
            yield "dry run: nothing was changed"
        elif committed:
            yield f"committed as revision {committed}"
        if changed.differences and changed.owner not in ("", FILE, OPERATOR):
            yield f"this belongs to {changed.owner}, whose next apply reverts this change unless it includes it"
        yield from not_applied
        if serving and not is_unfinished(pending):
            yield serving.summary
            yield from (f"  {reason}" for reason in serving.reasons)
        yield from undo_lines(undo, changed.warnings)

    data = {name: value for name, value in to_dict(changed).items() if name not in ("token", "dropped_lists")}
    if service and not changed.dry_run:
        data["serving"] = bool(serving and serving.works) and not is_unfinished(pending)
        data["not_serving"] = list(serving.reasons) if serving else []
    return CommandResult({**data, "pending": pending, "undo": undo}, lines, failed=is_unfinished(pending))


async def pending_load_balancers(session: Session) -> dict[str, str]:
    """Wait for a change to reach every kernel. Return the load balancers that lack it, each with the reason."""
    started_s = time.monotonic()
    first = None
    writing_s = 0.0  # A load balancer may fall silent after that, if new programs reset its link.
    with progress("waiting for every load balancer to apply the change"):
        while True:
            try:
                status = await session.cluster_status()
            except RemoteError as error:  # The change is committed nevertheless.
                return {"the cluster": str(error)}
            if not first or status["generation"] < first["generation"]:  # Without a quorum, it has counted its own.
                first = status
            pending = {lb["address"]: reason for lb in status["load_balancers"] if (reason := _why_pending(lb, first))}
            if WRITING in pending.values():
                writing_s = time.monotonic() - started_s
            limits_s = {WRITING: session.timeout_s, SILENT: min(writing_s + session.patience_s, session.timeout_s)}
            if all(time.monotonic() - started_s >= limits_s.get(reason, 0) for reason in pending.values()):
                return pending
            await asyncio.sleep(POLL_S)


def _why_pending(lb: Mapping[str, Any], committed: Mapping[str, Any]) -> str:
    """Return why a load balancer does not forward by the state of the status `committed`, or an empty string."""
    if lb["role"] == "ignored":
        return IGNORED
    if lb["role"] == "unreachable":
        return SILENT if lb["alive"] else DOWN
    if problem := next(filter(None, map(lb["problems"].get, ("services", "disk", "diverged"))), ""):
        return WRITING if is_loading(problem) else str(problem)
    if any(lb[key] < committed[key] for key in ("applied_index", "generation")):
        return WRITING if lb["alive"] or lb["applied_index"] >= committed["applied_index"] else DOWN
    return ""


def is_unfinished(pending: Mapping[str, str]) -> bool:
    """Return whether a load balancer that takes part in the cluster lacks a change, so that the command has failed."""
    return any(reason not in (DOWN, IGNORED) for reason in pending.values())


def pending_lines(pending: Mapping[str, str]) -> list[str]:
    """Return a line for each load balancer that has not applied a change yet."""
    return [f"{address}: not applied yet: {reason}" for address, reason in pending.items()]
