"""gale-ctl address, cluster drain and cluster undrain: floating addresses and their holders."""

from collections.abc import Iterable, Mapping
from typing import Any

import click
from rich.markup import escape
from rich.table import Table

from gale.cli.command import Session, action, complete_address, complete_load_balancer, query
from gale.cli.output import CommandResult
from gale.cli.subcommands.node import why_option
from gale.rpc.to_dict import to_dict
from gale.rpc.v1 import api_pb2 as pb

MOVE_S = 10.0


@click.group()
def address() -> None:
    """Show and move floating addresses."""


@address.command("list")
@query()
async def address_list(session: Session) -> CommandResult:
    """List floating addresses: who holds each, since when, for how long its lease lasts, and who knows its flows.

    The exit code 1 means that nobody answers for an address."""
    answer = await session.ask("GetAddresses", pb.GetAddressesRequest())
    addresses = [to_dict(each) for each in answer.addresses]
    return CommandResult(
        addresses,
        lambda: (
            [address_table(addresses), *conflicts(addresses), *flow_sync_lines(addresses)]
            if addresses
            else ["no [[floating_address]] is configured"]
        ),
        failed=any(not each["lease_ms"] for each in addresses),
    )


@address.command()
@click.argument("address", shell_complete=complete_address)
@click.argument("to", metavar="LOAD_BALANCER", shell_complete=complete_load_balancer)
@why_option
@action(timeout_s=MOVE_S)
async def move(session: Session, address: str, to: str, why: str) -> CommandResult:
    """Move a floating address to another load balancer. No connection breaks.

    It stays there until its holder fails or is drained, whatever `prefer` says."""
    moved = to_dict(await session.ask("MoveAddress", pb.MoveAddressRequest(address=address, to=to, why=why)))
    return CommandResult(moved, lambda: [f"address {moved['address']}: held by {moved['holder']}"])


@click.command()
@click.argument("load_balancer", shell_complete=complete_load_balancer)
@why_option
@action(timeout_s=MOVE_S)
async def drain(session: Session, load_balancer: str, why: str) -> CommandResult:
    """Move a load balancer's floating addresses to the others.

    It takes none until it is undrained. The exit code 1 means that no other load balancer can take one of them."""
    return await set_drain(session, load_balancer, True, why)


@click.command()
@click.argument("load_balancer", shell_complete=complete_load_balancer)
@why_option
@action(timeout_s=MOVE_S)
async def undrain(session: Session, load_balancer: str, why: str) -> CommandResult:
    """Let a drained load balancer hold floating addresses again."""
    return await set_drain(session, load_balancer, False, why)


async def set_drain(session: Session, load_balancer: str, on: bool, why: str) -> CommandResult:
    request = pb.DrainLoadBalancerRequest(load_balancer=load_balancer, on=on, why=why)
    answer = to_dict(await session.ask("DrainLoadBalancer", request))

    def lines() -> Iterable[str]:
        yield f"load balancer {answer['load_balancer']}: {'drained' if answer['drained'] else 'may hold addresses'}"
        for kept in answer["addresses"]:
            yield f"it still holds {kept}: no other load balancer can take it"

    return CommandResult(answer, lines, failed=bool(answer["addresses"]))


def conflicts(addresses: Iterable[Mapping[str, Any]]) -> Iterable[str]:
    for each in addresses:
        for claimed, mac in sorted(each["conflicts"].items()):
            yield f"conflict: the machine with the MAC address {mac} claims {claimed} too"


def flow_sync_lines(addresses: Iterable[Mapping[str, Any]]) -> Iterable[str]:
    """A line for each holder: how far the others are with its flows."""
    for holder, behind in {each["holder"]: each["behind"] for each in addresses if each["behind"]}.items():
        states = [f"{peer} ({f'{flows} behind' if flows else 'up to date'})" for peer, flows in behind.items()]
        yield f"{holder} tells its flows to {', '.join(states)}"


def address_table(addresses: Iterable[Mapping[str, Any]]) -> Table:
    table = Table("address", "holder", "since", "lease", "source", "", box=None)
    for each in addresses:
        holder = each["holder"] or "[bold red]nobody[/]"
        lease = f"{each['lease_ms']} ms" if each["lease_ms"] else "[bold red]none[/]"
        moves = f"moves to {each['to']}: {each['cause']}" if each["to"] else ""
        public = [*each["public"], *each["ranges"], *([f"({len(each['in_use'])} in use)"] if each["ranges"] else [])]
        table.add_row("\n".join(public), holder, each["since"], lease, "\n".join(each["source"]), escape(moves))
    return table
