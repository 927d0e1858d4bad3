"""Implements `gale-ctl address`, `cluster drain` and `cluster undrain`, which manage floating addresses."""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import click
from rich.console import RenderableType
from rich.markup import escape
from rich.table import Table

from gale.cli.command import Session, complete_address, complete_load_balancer, query
from gale.cli.confirm import previewed
from gale.cli.output import CommandResult
from gale.cli.progress import progress
from gale.cli.subcommands.node import why_option
from gale.cli.wording import Wording
from gale.core.floating.flow_sharing import NEVER_MS
from gale.core.status.events import describe_cause
from gale.errors import GaleError
from gale.rpc.patience import patiently
from gale.rpc.to_dict import to_dict
from gale.rpc.v1 import api_pb2 as pb

MOVE_S = 10.0


class _StillHeldError(GaleError):
    """A drained load balancer still holds a floating address."""


@click.group()
def address() -> None:
    """Show and move floating addresses (VIPs)."""


@address.command("list")
@query()
async def address_list(session: Session) -> CommandResult:
    """List the floating addresses, and which load balancer is active for each.

    The active load balancer answers for the address. The table shows since when it has done so, and how much longer its
    lease allows it to. Without a quorum, that may be another machine than the one to which the address is assigned. In
    -o json, "answering" has the former and "holder" the latter. With BGP, the table shows who holds the source address.

    The lines below the table say what shows that each address works, and what speaks against moving it to each load
    balancer. They also show the delay with which the active machine's flows reach each of the others. New TCP
    connections should arrive at once. If they do not, see the warnings in gale-ctl status.

    Exit code 1 means that no load balancer answers for one of the addresses.
    """
    answer = await session.ask("GetAddresses", pb.GetAddressesRequest())
    addresses = [to_dict(status) for status in answer.addresses]
    wording = await session.wording()

    def shown() -> Iterable[RenderableType]:
        yield address_table(addresses, wording) if addresses else "no [[floating_address]] is configured"
        yield from map(wording, (*candidate_lines(addresses), *conflict_lines(addresses), *flow_sync_lines(addresses)))

    return CommandResult(addresses, shown, failed=any(not status["lease_ms"] for status in addresses))


@address.command()
@click.argument("address", shell_complete=complete_address)
@click.argument("to", metavar="LOAD_BALANCER", shell_complete=complete_load_balancer)
@why_option
@previewed(timeout_s=MOVE_S)
async def move(session: Session, address: str, to: str, why: str) -> CommandResult:
    """Move a floating address to another load balancer.

    Open connections continue. The address stays on LOAD_BALANCER until that one fails or is drained, whatever `prefer`
    says in the configuration. A load balancer can test an address only while it holds it, so one that does not work
    there leaves again some seconds after this command has succeeded. The command is refused if the address is
    known not to work there.

    \b
    Example:
      gale-ctl address move 192.0.2.50 lb-1
    """
    moved = to_dict(await session.ask("MoveAddress", pb.MoveAddressRequest(address=address, to=to, why=why)))
    lines = await session.worded([f"address {moved['address']}: held by {moved['holder']}"])
    return CommandResult(moved, lambda: lines)


@click.command()
@click.argument("load_balancer", shell_complete=complete_load_balancer)
@why_option
@previewed(timeout_s=MOVE_S)
async def drain(session: Session, load_balancer: str, why: str) -> CommandResult:
    """Move a load balancer's floating addresses to the others.

    Use this before maintenance. Open connections continue. Until you run `cluster undrain`, the load balancer holds an
    address only if no other one can serve it. So an address that turns out not to work on the new machine can return
    some seconds later. LOAD_BALANCER is its name or IP address, as `gale-ctl status` shows them.

    Exit code 1 means that no other load balancer can take one of the addresses, or has confirmed that it has the flows.
    The drain stays in force, and the address moves as soon as that changes.

    \b
    Example:
      gale-ctl cluster drain lb-0
    """
    return await set_drain(session, load_balancer, True, why)


@click.command()
@click.argument("load_balancer", shell_complete=complete_load_balancer)
@why_option
@previewed(timeout_s=MOVE_S)
async def undrain(session: Session, load_balancer: str, why: str) -> CommandResult:
    """Let a drained load balancer hold floating addresses again.

    \b
    Example:
      gale-ctl cluster undrain lb-0
    """
    return await set_drain(session, load_balancer, False, why)


async def set_drain(session: Session, load_balancer: str, on: bool, why: str) -> CommandResult:
    request = pb.DrainLoadBalancerRequest(load_balancer=load_balancer, on=on, why=why)
    answer: dict[str, Any] = {}

    async def attempt() -> None:
        answer.update(to_dict(await session.ask("DrainLoadBalancer", request)))
        if answer["addresses"]:
            raise _StillHeldError

    # A load balancer that has just started can take an address a few seconds later.
    with suppress(_StillHeldError), progress("waiting for another load balancer to take the addresses"):
        await patiently(attempt, session.patience_s, lambda error: isinstance(error, _StillHeldError))
    (name,) = await session.worded([answer["load_balancer"]])

    def lines() -> Iterable[str]:
        yield f"load balancer {name}: {'drained' if answer['drained'] else 'may hold addresses'}"
        for kept in answer["addresses"]:
            yield f"it still holds {kept}: no other load balancer can take it with its flows: see gale-ctl address list"

    return CommandResult(answer, lines, failed=bool(answer["addresses"]))


def candidate_lines(addresses: Iterable[Mapping[str, Any]]) -> Iterable[str]:
    """Yield what shows that each address works, and each load balancer's reason in the ranking of its holders."""
    for status in addresses:
        if status["evidence"]:
            yield f"{status['address']} is reachable: {status['evidence']}"
        elif status["evidence"] is not None and status["routed"]:
            yield f"{status['address']} may work, but no client was served there in the last minute"
        elif status["evidence"] is not None:
            yield (
                f"{status['address']} may work, but gale cannot confirm it: no neighbour has answered a probe from it,"
                " and no new connection has reached a service there (those to local programs do not count)"
            )
        for load_balancer, reason in status["candidacy"].items():
            yield f"{status['address']} on {load_balancer}: {reason}"


def conflict_lines(addresses: Iterable[Mapping[str, Any]]) -> Iterable[str]:
    """Yield a line for each other machine that claims one of the addresses."""
    for status in addresses:
        if len(status["answering"]) > 1:
            yield f"conflict: {' and '.join(status['answering'])} answer for {status['address']} at once"
        for claimed, mac in sorted(status["conflicts"].items()):
            yield f"conflict: the machine with the MAC address {mac} claims {claimed} too"


def flow_sync_lines(addresses: Iterable[Mapping[str, Any]]) -> Iterable[str]:
    """Yield a line for each holder and each other load balancer, with the delay of replication between them."""
    by_holder = {", ".join(status["answering"]) or status["holder"]: status for status in addresses}
    for holder, status in by_holder.items():
        origin = f" from {holder}" if len(by_holder) > 1 else ""
        for peer in sorted({*status["behind"], *status["replication"]}):
            yield f"flows to {peer}{origin}: {_copies(status['replication'].get(peer))}"


def _copies(replication: Mapping[str, Any] | None) -> str:
    if replication is None:
        return "their delay is unknown"
    if replication["delay_ms"] >= NEVER_MS:
        return "incomplete"
    delay = f"{replication['delay_ms'] / 1_000:.1f} s behind"
    return f"new TCP at once, the rest {delay}" if replication["mirrored"] else f"all {delay}"


def _holder(status: Mapping[str, Any]) -> str:
    """Name whoever really answers for an address. Versions before 0.7 send no candidacy, and only the log's holder."""
    if status["answered_elsewhere"]:
        return "an unreachable machine"
    nobody = "nobody reachable" if status["holder"] else "nobody"
    return "\n".join(status["answering"] if status["candidacy"] else [status["holder"]]) or f"[bold red]{nobody}[/]"


def address_table(addresses: Sequence[Mapping[str, Any]], wording: Wording) -> Table:
    # Every load balancer that announces a routed address is active for it, and only the source address moves.
    heading = "held by" if any(status["routed"] for status in addresses) else "active"
    table = Table("address", heading, "since", "lease", "source", "", box=None)
    for status in addresses:
        holder = _holder(status)
        since = status["since"] if holder == status["holder"] else ""
        lease = f"{status['lease_ms']} ms" if status["lease_ms"] else "[bold red]none[/]"
        moves = (
            f"moves to {wording(status['to'])}: {describe_cause(status['cause'], wording.names)}"
            if status["to"]
            else ""
        )
        if status["holder"] not in ("", holder) and not moves:
            moves = f"assigned to {wording(status['holder'])}"
        public = [*status["public"], *status["ranges"]]
        if status["ranges"]:
            public.append(f"({len(status['in_use'])} in use)")
        table.add_row("\n".join(public), wording(holder), since, lease, "\n".join(status["source"]), escape(moves))
    return table
