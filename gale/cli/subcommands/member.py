"""Implements the gale-ctl commands for small changes: `member`, `service change` and `node remove`."""

import json
from dataclasses import replace
from typing import Any, cast

import click

from gale.cli.command import ClickFunction, Command, Session, complete_node, complete_service, node_argument
from gale.cli.confirm import Confirmation
from gale.cli.output import CommandResult, with_options
from gale.cli.subcommands.config_changes import change, checked_members, commit_change, toml_keys
from gale.cli.subcommands.node import wait_drained, wait_options
from gale.core.admin.admin_commands import WEIGHT_MAX
from gale.core.config.service import PRIORITY_MAX
from gale.net.released_texts import is_still_connected
from gale.rpc.v1 import api_pb2 as pb

service_argument = click.argument("service", shell_complete=complete_service)


@click.group()
def member() -> None:
    """Add, remove and drain the members (backends) of a service.

    Each command takes a service and one or more members, written as NODE or NODE:PORT. NODE is a node's name, a
    server's address, or dns+HOST for all addresses of a host name. The rest of the service is not changed. If two
    operators change a service at the same time, both changes take effect. `config undo` reverts a change.

    These commands work whoever owns the service. If it comes from lb.toml, the change survives restarts and reloads,
    but the file is not modified; with enforce_single_configuration the command is refused. If it has another owner, the
    change lasts until that owner's next `apply` or `service set`. gale-kubernetes reverts it automatically.

    A service without a `nodes` list still includes every node that joins later. For such a service, the commands record
    their exceptions in more_nodes, except_nodes and drained_nodes.
    """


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
@click.option(
    "--weight", type=click.IntRange(1, WEIGHT_MAX), help="Relative share of new flows. Default: the node's weight."
)
@click.option("--backup/--no-backup", default=None, help="A backup gets traffic only while no other member is healthy.")
@click.option(
    "--priority",
    type=click.IntRange(0, PRIORITY_MAX),
    help="Only the healthy members with the lowest number get traffic. Default: 0, or 1 for a backup.",
)
@click.option(
    "--set",
    "others",
    metavar="KEY=VALUE",
    multiple=True,
    callback=toml_keys,
    help="Set any other key of a member, such as 'check={http=\"/up\"}'.",
)
@member_arguments
async def add(
    session: Session,
    weight: int | None,
    backup: bool | None,
    priority: int | None,
    others: dict[str, Any],
    **request: Any,
) -> CommandResult:
    """Add members to a service.

    NODE is a node's name, a server's address, or dns+HOST for all addresses of a host name. New members get
    traffic once they have passed their health checks. If the service already has the member, only the keys that you
    give are changed.

    \b
    Example:
      gale-ctl member add web 10.0.0.7 10.0.0.8:8081
    """
    # Both options set the member's rank, so either one replaces what the other has set before.
    if backup is not None and priority is None:
        priority = 0
    elif priority is not None and backup is None:
        backup = False
    options = {"weight": weight, "backup": backup, "priority": priority}
    keys = {name: value for name, value in options.items() if value is not None}
    return await _edit(session, "add", keys=json.dumps(others | keys, default=str), **request)


@member.command()
@member_arguments
async def remove(session: Session, **request: Any) -> CommandResult:
    """Remove members from a service.

    They get no new flows, but their open connections can finish. Without a port, NODE means all of the service's
    members on that node. If the service uses all nodes, `node list` then shows "left out of SERVICE" for the node.

    \b
    Example:
      gale-ctl member remove web 10.0.0.5
    """
    return await _edit(session, "remove", f"service {request['service']} has no such member", **request)


@member.command()
@wait_options
@member_arguments
async def drain(session: Session, wait: bool, within_ms: int, **request: Any) -> CommandResult:
    """Stop sending new flows to members of a service.

    The members keep the flows that they have, and their nodes continue to serve other services. Without a port, NODE
    means all of the service's members on that node. `service show` then shows the member as "draining", and `cluster
    status` shows "drained in SERVICE" for its node.

    --wait counts only this service's flows. `gale-ctl node drain --help` explains how long they can last.

    Exit code 1 means that the drain was refused, or that flows were still open or could not be counted after --within.
    In the second case the members stay drained.

    \b
    Example:
      gale-ctl member drain web 10.0.0.5 --wait
    """
    result = await _edit(session, "drain", **request)
    if not wait or request["confirmation"].dry_run:
        return result
    waited = await wait_drained(session, request["members"], within_ms / 1_000, request["service"])
    data = cast(dict[str, Any], result.data) | cast(dict[str, Any], waited.data)
    return replace(waited, data=data, render=lambda: [*result.render(), *waited.render()])


@member.command()
@member_arguments
async def undrain(session: Session, **request: Any) -> CommandResult:
    """Send new flows to drained members again.

    Without a port, NODE means all of the service's members on that node.

    \b
    Example:
      gale-ctl member undrain web 10.0.0.5
    """
    return await _edit(session, "undrain", **request)


@click.command("change")
@service_argument
@click.argument("keys", metavar="[KEY=VALUE]...", nargs=-1, callback=toml_keys)
@click.option("--unset", metavar="KEY", multiple=True, help="Reset a key to its default. You can repeat this option.")
@change
async def service_change(
    session: Session, keys: dict[str, Any], unset: tuple[str, ...], **request: Any
) -> CommandResult:
    """Change some keys of a service, and keep the others.

    Keys and values are written as in the [[service]] table of lb.toml, except that a word needs no quotes and a list
    needs no brackets. Changing `port` does not change the port on the nodes.

    This works whoever owns the service. `gale-ctl member --help` explains how long such a change lasts.

    \b
    Examples:
      gale-ctl service change web slow_start=30s check.http=/up
      gale-ctl service change web allow=10.0.0.0/8,192.0.2.7 --unset deny
    """
    if not keys and not unset:
        raise click.UsageError("name a KEY=VALUE, such as slow_start=30s, or a key to --unset")
    return await _edit(session, "change", keys=json.dumps(keys, default=str), unset=unset, **request)


@click.command("remove")
@node_argument
@change
async def node_remove(session: Session, name: str, confirmation: Confirmation, why: str) -> CommandResult:
    """Remove a node that is gone for good.

    NODE is a name or an address. If the node ran gale-node and has failed or left, gale forgets it, including its drain
    and weight. No agent can use its name or its certificate until you run `node admit`.

    If the configuration names the node and it has failed or is drained, it is also removed from the configuration and
    from all services. A drained node keeps its open connections. The command then ends with exit code 1; repeat it
    after they have ended.

    The command is refused for a node that still works (stop or ban its gale-node, or drain it first), that is banned
    and has no agent (unban it), that has a WireGuard key (expel it), or that several owners name (run `member remove`
    for the other owners' services).

    \b
    Example:
      gale-ctl node remove web-7
    """
    request = pb.RemoveNodeRequest(node=name, why=why)
    result = await commit_change(session, "RemoveNode", request, confirmation, f"no node is called {name}")
    is_left = any(map(is_still_connected, cast(dict[str, Any], result.data)["differences"]))
    return replace(result, failed=result.failed or is_left)


async def _edit(
    session: Session, action: str, unchanged: str = "", *, confirmation: Confirmation, **fields: Any
) -> CommandResult:
    request = pb.EditServiceRequest(action=action, **fields)
    return await commit_change(session, "EditService", request, confirmation, unchanged)
