"""Implements `gale-ctl address`, `cluster drain` and `cluster undrain`, which manage floating addresses."""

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
    """Show and move floating addresses (VIPs)."""


@address.command("list")
@query()
async def address_list(session: Session) -> CommandResult:
    """List the floating addresses and their holders.

    The holder is the load balancer that answers for an address. The table shows since when it has done so, and how much
    longer its lease allows it to. The lines below the table show how far each holder has replicated its flows to the
    other load balancers. If one of them stays behind, it or its network is overloaded. If one is missing there, it
    receives no flows, and its log says why.

    Exit code 1 means that no load balancer answers for one of the addresses.
    """
    answer = await session.ask("GetAddresses", pb.GetAddressesRequest())
    addresses = [to_dict(status) for status in answer.addresses]
    return CommandResult(
        addresses,
        lambda: (
            [address_table(addresses), *conflict_lines(addresses), *flow_sync_lines(addresses)]
            if addresses
            else ["no [[floating_address]] is configured"]
        ),
        failed=any(not status["lease_ms"] for status in addresses),
    )


@address.command()
@click.argument("address", shell_complete=complete_address)
@click.argument("to", metavar="LOAD_BALANCER", shell_complete=complete_load_balancer)
@why_option
@action(timeout_s=MOVE_S)
async def move(session: Session, address: str, to: str, why: str) -> CommandResult:
    """Move a floating address to another load balancer.

    Open connections continue. The address stays on LOAD_BALANCER until that one fails or is drained, whatever `prefer`
    says in the configuration.

    \b
    Example:
      gale-ctl address move 192.0.2.50 192.168.1.3
    """
    moved = to_dict(await session.ask("MoveAddress", pb.MoveAddressRequest(address=address, to=to, why=why)))
    return CommandResult(moved, lambda: [f"address {moved['address']}: held by {moved['holder']}"])


@click.command()
@click.argument("load_balancer", shell_complete=complete_load_balancer)
@why_option
@action(timeout_s=MOVE_S)
async def drain(session: Session, load_balancer: str, why: str) -> CommandResult:
    """Move a load balancer's floating addresses to the others.

    Use this before maintenance. Open connections continue, and the load balancer gets no floating address until you run
    `cluster undrain`. LOAD_BALANCER is its IP address, as `cluster status` shows it.

    Exit code 1 means that no other load balancer can take one of the addresses.

    \b
    Example:
      gale-ctl cluster drain 192.168.1.2
    """
    return await set_drain(session, load_balancer, True, why)


@click.command()
@click.argument("load_balancer", shell_complete=complete_load_balancer)
@why_option
@action(timeout_s=MOVE_S)
async def undrain(session: Session, load_balancer: str, why: str) -> CommandResult:
    """Let a drained load balancer hold floating addresses again.

    \b
    Example:
      gale-ctl cluster undrain 192.168.1.2
    """
    return await set_drain(session, load_balancer, False, why)


async def set_drain(session: Session, load_balancer: str, on: bool, why: str) -> CommandResult:
    request = pb.DrainLoadBalancerRequest(load_balancer=load_balancer, on=on, why=why)
    answer = to_dict(await session.ask("DrainLoadBalancer", request))

    def lines() -> Iterable[str]:
        yield f"load balancer {answer['load_balancer']}: {'drained' if answer['drained'] else 'may hold addresses'}"
        for kept in answer["addresses"]:
            yield f"it still holds {kept}: no other load balancer can take it"

    return CommandResult(answer, lines, failed=bool(answer["addresses"]))


def conflict_lines(addresses: Iterable[Mapping[str, Any]]) -> Iterable[str]:
    """Yield a line for each other machine that claims one of the addresses."""
    for status in addresses:
        for claimed, mac in sorted(status["conflicts"].items()):
            yield f"conflict: the machine with the MAC address {mac} claims {claimed} too"


def flow_sync_lines(addresses: Iterable[Mapping[str, Any]]) -> Iterable[str]:
    """Yield a line for each holder that says how far it has replicated its flows to each other load balancer."""
    backlogs = {status["holder"]: status["behind"] for status in addresses if status["behind"]}
    for holder, backlog in backlogs.items():
        states = [f"{peer} ({flows} behind)" if flows else f"{peer} (up to date)" for peer, flows in backlog.items()]
        yield f"{holder} replicates its flows to {', '.join(states)}"


def address_table(addresses: Iterable[Mapping[str, Any]]) -> Table:
    table = Table("address", "holder", "since", "lease", "source", "", box=None)
    for status in addresses:
        holder = status["holder"] or "[bold red]nobody[/]"
        lease = f"{status['lease_ms']} ms" if status["lease_ms"] else "[bold red]none[/]"
        moves = f"moves to {status['to']}: {status['cause']}" if status["to"] else ""
        public = [*status["public"], *status["ranges"]]
        if status["ranges"]:
            public.append(f"({len(status['in_use'])} in use)")
        table.add_row("\n".join(public), holder, status["since"], lease, "\n".join(status["source"]), escape(moves))
    return table
