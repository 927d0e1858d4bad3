"""The commands of gale-ctl for small changes: one member of a service, one key of a service, or one node."""

import json
from dataclasses import replace
from typing import Any, cast

import click

from gale.cli.command import ClickFunction, Command, Session, complete_node, complete_service, node_argument
from gale.cli.confirm import Confirmation
from gale.cli.output import CommandResult, with_options
from gale.cli.subcommands.config_changes import change, checked_members, commit_change, toml_keys
from gale.cli.subcommands.node import wait_drained, wait_options
from gale.core.admin_commands import WEIGHT_MAX
from gale.core.services.keys import keys_of
from gale.core.services.service import Service
from gale.rpc.v1 import api_pb2 as pb

service_argument = click.argument("service", shell_complete=complete_service)


@click.group()
def member() -> None:
    """Add, remove and drain single members of a service.

    These commands change the service whoever owns it, and leave the rest of it as it is."""


def member_arguments(command: Command) -> ClickFunction:
    """Decorate a command with the arguments SERVICE and NODE[:PORT]..., and the options of a change."""
    members = click.argument(
        "members",
        metavar="NODE[:PORT]...",
        nargs=-1,
        required=True,
        callback=checked_members,
        shell_complete=complete_node,
    )
    return with_options(change(command), (service_argument, members))


@member.command()
@click.option("--weight", type=click.IntRange(1, WEIGHT_MAX), help="Its share of new flows. Default: the node's.")
@click.option("--backup/--no-backup", default=None, help="Use it only while no other member is healthy.")
@click.option(
    "--set", "others", metavar="KEY=VALUE", multiple=True, callback=toml_keys, help="Any other key of a member."
)
@member_arguments
async def add(
    session: Session, weight: int | None, backup: bool | None, others: dict[str, Any], **request: Any
) -> CommandResult:
    """Add members to a service.

    NODE is a node's name or a server's IPv4 address. For an existing member, only the given options change."""
    keys = {name: value for name, value in (("weight", weight), ("backup", backup)) if value is not None}
    return await _edit(session, "add", keys=json.dumps(others | keys, default=str), **request)


@member.command()
@member_arguments
async def remove(session: Session, **request: Any) -> CommandResult:
    """Remove members from a service. Their open connections may finish.

    Without a port, NODE stands for all members on that node."""
    return await _edit(session, "remove", f"service {request['service']} has no such member", **request)


@member.command()
@wait_options
@member_arguments
async def drain(session: Session, wait: bool, within_ms: int, **request: Any) -> CommandResult:
    """Send members no new flows. They keep those they have.

    The node's other services are not affected. Without a port, NODE stands for all members on that node."""
    result = await _edit(session, "drain", **request)
    if not wait or request["confirmation"].dry_run:
        return result
    waited = await wait_drained(session, request["members"], within_ms / 1_000, request["service"])
    data = cast(dict[str, Any], result.data) | cast(dict[str, Any], waited.data)
    return replace(waited, data=data, render=lambda: [*result.render(), *waited.render()])


@member.command()
@member_arguments
async def undrain(session: Session, **request: Any) -> CommandResult:
    """Send drained members new flows again."""
    return await _edit(session, "undrain", **request)


@click.command("change")
@service_argument
@click.argument("keys", metavar="[KEY=VALUE]...", nargs=-1, callback=toml_keys)
@click.option("--unset", metavar="KEY", multiple=True, help="Give a key its default again. It can be repeated.")
@change
async def service_change(
    session: Session, keys: dict[str, Any], unset: tuple[str, ...], **request: Any
) -> CommandResult:
    """Change some keys of a service, and keep the others.

    KEY is a key of [[service]], such as slow_start=30s, allow=10.0.0.0/8,192.0.2.7 or check.http=/up."""
    if not keys and not unset:
        raise click.UsageError("name a KEY=VALUE, such as slow_start=30s, or a key to --unset")
    for name, (_, declared) in keys_of(Service).items():
        if declared.default in ((), ("tcp",)) and isinstance(keys.get(name), str | int):  # a list needs no brackets
            keys[name] = [word.strip() for word in str(keys[name]).split(",")]
    return await _edit(session, "change", keys=json.dumps(keys, default=str), unset=unset, **request)


@click.command("remove")
@node_argument
@change
async def node_remove(session: Session, name: str, confirmation: Confirmation, why: str) -> CommandResult:
    """Remove a node that is gone for good.

    It leaves the list of nodes, and the configuration if that names it. A node that still works is refused."""
    request = pb.RemoveNodeRequest(node=name, why=why)
    return await commit_change(session, "RemoveNode", request, confirmation, f"no node is called {name}")


async def _edit(
    session: Session, action: str, unchanged: str = "", *, confirmation: Confirmation, **fields: Any
) -> CommandResult:
    request = pb.EditServiceRequest(action=action, **fields)
    return await commit_change(session, "EditService", request, confirmation, unchanged)
