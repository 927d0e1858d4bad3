"""The commands of gale-ctl that change nodes or the leader. Each returns when its change is committed."""

import asyncio
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import click

from gale.cli.command import Command, Session, action, complete_load_balancer, error_lines, node_argument
from gale.cli.output import CommandResult, with_options
from gale.core.admin_commands import WEIGHT_MAX
from gale.core.services.keys import duration
from gale.errors import NoAnswerError
from gale.rpc.to_dict import parts_to_dicts
from gale.rpc.v1 import api_pb2 as pb

HAND_OVER_S = 10.0
POLL_S = 0.25

why_option = click.option("--why", default="", help="Your reason. The events show it.")


def duration_ms(context: click.Context, parameter: click.Parameter, value: str | None) -> int:
    """The callback of options such as --for; 0 when the option is not given."""
    if value is None:
        return 0
    try:
        milliseconds = duration(value)
    except ValueError:
        milliseconds = 0
    if not milliseconds:
        raise click.BadParameter(f'{value!r}: write e.g. "90s", "10m", "24h" or "7d"')
    return milliseconds


def own_or_number(context: click.Context, parameter: click.Parameter, value: str) -> int:
    if value == "own":
        return 0
    if value.isascii() and value.isdecimal() and 1 <= int(value) <= WEIGHT_MAX:
        return int(value)
    raise click.BadParameter(f"{value!r}: 1 to {WEIGHT_MAX}, or own for the weight in its node.toml")


def node_action(command: Command) -> Callable[..., None]:
    """Decorate an action on one node: add the argument NODE and the option --why."""
    decorated: Callable[..., None] = node_argument(why_option(action()(command)))
    return decorated


def wait_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options --wait and --within to a command that drains."""
    wait = click.option(
        "--wait", is_flag=True, help="Wait until its flows have ended on every load balancer that answers."
    )
    within = click.option(
        "--within",
        "within_ms",
        metavar="TIME",
        default="5m",
        show_default=True,
        callback=duration_ms,
        help="Longest time for --wait. After it, the exit code is 1.",
    )
    return with_options(command, (wait, within))


def _for_members(context: click.Context, parameter: click.Parameter, service: str | None) -> None:
    if service is not None:
        raise click.UsageError(
            f"this is for all services of a node; for one, run gale-ctl member {context.info_name} {service} NODE"
        )


no_service_option = click.option(
    "--service", hidden=True, expose_value=False, callback=_for_members, help="Names the command for one service."
)


@click.command()
@no_service_option
@wait_options
@node_action
async def drain(session: Session, name: str, why: str, wait: bool, within_ms: int) -> CommandResult:
    """Send a node no new flows. It keeps those it has.

    It stays in force when the node fails or restarts."""
    result = await set_drain(session, name, True, why)
    return await wait_drained(session, [name], within_ms / 1_000) if wait else result


async def wait_drained(session: Session, names: Sequence[str], within_s: float, service: str = "") -> CommandResult:
    """Wait until all flows of a node have ended, or of these members of a service, or until the time is over."""
    until_s = time.monotonic() + within_s
    for name in names:  # A member that has no flows gets no new ones, so they can be waited for in turn.
        while True:
            parts = await fetch_draining(session, name, service)
            answers = [part for part in parts if not part["error"]]
            done = bool(answers) and all(part["flows"] == 0 for part in answers)
            if done or time.monotonic() >= until_s:
                break
            await asyncio.sleep(POLL_S)
        if not done:
            break
    waited = ", ".join(names) if done else name

    def lines() -> Iterable[str]:
        subject = f"member {waited} of {service}" if service else f"node {waited}"
        yield f"{subject}: {'drained, all flows have ended' if done else 'some flows have not ended in time'}"
        for part in answers:
            if part["flows"] != 0:
                flows = "not counted yet" if part["flows"] is None else f"{part['flows']} flows left"
                yield f"{part['address']}: {flows}"
        yield from error_lines(parts)

    return CommandResult({"id": name, "ended": done, "load_balancers": parts}, lines, failed=not done)


async def fetch_draining(session: Session, name: str, service: str = "") -> list[dict[str, Any]]:
    """The remaining flows at each load balancer. A failed call becomes an error line, because the next may succeed."""
    try:
        return parts_to_dicts(await session.ask("GetDraining", pb.GetDrainingRequest(node=name, service=service)))
    except NoAnswerError as error:
        return [{"address": "nobody", "error": str(error)}]


@click.command()
@no_service_option
@node_action
async def undrain(session: Session, name: str, why: str) -> CommandResult:
    """Send a drained node new flows again."""
    return await set_drain(session, name, False, why)


async def set_drain(session: Session, name: str, on: bool, why: str) -> CommandResult:
    answer = await session.ask("SetDrain", pb.SetDrainRequest(node=name, on=on, why=why))
    later = "; it will be drained as soon as it is ready for traffic" if on and answer.phase != "draining" else ""
    return CommandResult(
        {"id": name, "phase": answer.phase, "drained": answer.drained},
        lambda: [f"node {name}: {answer.phase}{later}"],
    )


@click.command()
@click.option(
    "--for", "for_ms", metavar="TIME", callback=duration_ms, help='Duration, e.g. "10m". Default: until unban.'
)
@node_action
async def ban(session: Session, name: str, for_ms: int, why: str) -> CommandResult:
    """Send a node nothing for some time. Its flows end at once, and its checks are refused."""
    return node_result(await session.ask("SetBan", pb.SetBanRequest(node=name, on=True, for_ms=for_ms, why=why)))


@click.command()
@node_action
async def unban(session: Session, name: str, why: str) -> CommandResult:
    """End a ban. The node joins again with no fails, whoever banned it."""
    return node_result(await session.ask("SetBan", pb.SetBanRequest(node=name, on=False, why=why)))


@click.command()
@node_action
@click.argument("weight", metavar="WEIGHT|own", callback=own_or_number)
async def weight(session: Session, name: str, weight: int, why: str) -> CommandResult:
    """Set a node's share of new flows, 1 to 1000; own: the weight in its node.toml.

    It stays in force when the node fails or restarts."""
    return node_result(await session.ask("SetWeight", pb.SetWeightRequest(node=name, weight=weight, why=why)))


@click.command()
@click.argument("to", metavar="[LOAD_BALANCER]", default="", shell_complete=complete_load_balancer)
@why_option
@action(timeout_s=HAND_OVER_S)
async def transfer(session: Session, to: str, why: str) -> CommandResult:
    """Make another load balancer the leader.

    LOAD_BALANCER is an IP address, with or without a port. Without it, any other load balancer takes over."""
    leader = (await session.ask("HandOver", pb.HandOverRequest(to=to, why=why))).leader
    return CommandResult({"leader": leader}, lambda: [f"leader {leader}"])


def node_result(node: pb.NodeStatus) -> CommandResult:
    until = node.banned_until if node.HasField("banned_until") else None
    ban_end = ""
    if node.phase == "banned":
        ban_end = f" until {until}" if until else " until unban"
    return CommandResult(
        {"id": node.id, "phase": node.phase, "weight": node.weight, "banned_until": until},
        lambda: [f"node {node.id}: {node.phase}{ban_end}, weight {node.weight}"],
    )
