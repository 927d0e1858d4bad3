"""Implements `gale-ctl cluster token`, which creates, lists and revokes the tokens with which machines join."""

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

import click
from rich.table import Table

from gale.cli.command import Session, action, query
from gale.cli.confirm import previewed
from gale.cli.output import CommandResult
from gale.cli.subcommands.node import duration_ms, why_option
from gale.config.reading import JOIN_PORT
from gale.core.admin.join_tokens import ROLES, digest_of
from gale.core.machine.installation import Installation
from gale.installed.installation import installation
from gale.net.joining import Token
from gale.rpc.to_dict import to_dict
from gale.rpc.v1 import api_pb2 as pb

LIFETIME_MS = 24 * 3_600_000


@click.group()
def token() -> None:
    """Create, list and revoke the tokens with which machines join."""


async def create_token(session: Session, role: str, for_ms: int, why: str) -> dict[str, Any]:
    """Create a token, and return it with the command that uses it. Its secret is not sent. Raises RemoteError."""
    new = Token.generate()
    request = pb.CreateJoinTokenRequest(id=new.id, role=role, digest=digest_of(new.secret), for_ms=for_ms, why=why)
    answer = await session.ask("CreateJoinToken", request)
    text = replace(new, authority=answer.authority).text
    address = answer.address.removesuffix(f":{JOIN_PORT}")
    # A further load balancer probably uses the image if this one does. The image is not for nodes.
    elsewhere = Installation(installation().engine if role == "lb" else "")
    command = elsewhere.while_stopped(f"gale-ctl {'cluster' if role == 'lb' else 'node'} join {address} --token {text}")
    return {**to_dict(answer.token), "token": text, "command": command}


def instructions(created: dict[str, Any]) -> str:
    """Return the text that tells an operator how to use a new token."""
    command = f"before {created['expires']}:\n\n  {created['command']}\n"
    if created["role"] == "node":
        return f"To add nodes, run this on each of them {command}"
    more = "Each further load balancer needs its own token, from gale-ctl cluster token create."
    return f"To add a load balancer, run this on it {command}\n{more}\n"


@token.command()
@click.option(
    "--role",
    type=click.Choice(list(ROLES)),
    default="lb",
    show_default=True,
    help="Whether the token admits load balancers (lb) or nodes.",
)
@click.option(
    "--for",
    "for_ms",
    metavar="TIME",
    callback=duration_ms,
    help="How long the token works, such as 10m or 7d. The default is 24h, and the limit is a year.",
)
@why_option
@action()
async def create(session: Session, role: str, for_ms: int, why: str) -> CommandResult:
    """Create a token, and print the command that joins with it.

    A token admits one load balancer, or any number of nodes, until it expires or is revoked. It is shown only now,
    because the cluster keeps just a hash. Treat an unused token for a load balancer like a root password.

    \b
    Examples:
      gale-ctl cluster token create
      gale-ctl cluster token create --role node --for 7d -o json
    """
    created = await create_token(session, role, for_ms or LIFETIME_MS, why)
    return CommandResult(created, list, document=lambda: instructions(created))


@token.command("list")
@query()
async def list_(session: Session) -> CommandResult:
    """List the tokens that are valid, without their secrets."""
    tokens = [to_dict(status) for status in (await session.ask("GetJoinTokens", pb.GetJoinTokensRequest())).tokens]

    def shown() -> Iterable[Table]:
        table = Table("id", "admits", "expires", box=None)
        for status in tokens:
            table.add_row(status["id"], ROLES[status["role"]], status["expires"])
        return [table]

    return CommandResult(tokens, shown)


@token.command()
@click.argument("id_", metavar="ID")
@why_option
@previewed()
async def revoke(session: Session, id_: str, why: str) -> CommandResult:
    """Revoke a token, so that no more machines can join with it.

    ID is the token, or its part before the first dot. Machines that have joined with it stay in the cluster.

    \b
    Example:
      gale-ctl cluster token revoke 5f2a9c01
    """
    id_ = id_.partition(".")[0]
    answer = await session.ask("RevokeJoinToken", pb.RevokeJoinTokenRequest(id=id_, why=why))
    outcome = "revoked" if answer.revoked else "there is no such token, so nothing was revoked"
    return CommandResult({"id": id_, "revoked": answer.revoked}, lambda: [f"token {id_}: {outcome}"])
