"""Implements the gale-ctl commands that drain, ban and weight nodes, and the one that changes the leader.

Each command returns when its change is committed. Options that other commands share with these, such as --why and
--wait, are defined here too.
"""

import asyncio
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

import click

from gale.cli.command import (
    ClickFunction,
    Command,
    Part,
    Session,
    complete_load_balancer,
    error_lines,
    node_argument,
)
from gale.cli.confirm import previewed
from gale.cli.output import CommandResult, with_options
from gale.cli.progress import progress
from gale.core.admin.admin_commands import WEIGHT_MAX
from gale.core.config.keys import duration
from gale.core.status.terms import shown_state
from gale.core.text.host_port import host_of
from gale.errors import NoAnswerError, RemoteError
from gale.rpc.to_dict import parts_to_dicts, to_dict
from gale.rpc.v1 import api_pb2 as pb
from gale.rpc.verdict import load_balancer_names

HAND_OVER_S = 10.0
POLL_S = 0.25
DRAIN_LOG_AFTER_S = 1.0

why_option = click.option(
    "--why", default="", help="Reason for the change. `gale-ctl events` shows it, together with your name."
)


def duration_ms(context: click.Context, parameter: click.Parameter, value: str | None) -> int:
    """Parse the duration of an option such as --for into milliseconds. Return 0 if the option is not given."""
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
    """Parse a node's weight. The word "own" becomes 0, which selects the weight in the node's own configuration."""
    if value == "own":
        return 0
    if value.isascii() and value.isdecimal() and 1 <= int(value) <= WEIGHT_MAX:
        return int(value)
    if value == "0":
        raise click.BadParameter(f"'0': write 1 to {WEIGHT_MAX}, or \"own\"; gale-ctl node drain NODE takes it out")
    raise click.BadParameter(f'{value!r}: write 1 to {WEIGHT_MAX}, or "own" for the weight in the node\'s node.toml')


def node_action(*, warns: bool = False) -> Callable[[Command], ClickFunction]:
    """Decorate an action on one node: add the argument NODE, the option --why, and the options of `previewed`."""
    return lambda command: with_options(previewed(warns=warns)(command), (node_argument, why_option))


def wait_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options --wait and --within to a command that drains."""
    wait = click.option("--wait", is_flag=True, help="Wait until the flows have ended on every load balancer.")
    within = click.option(
        "--within",
        "within_ms",
        metavar="TIME",
        default="5m",
        show_default=True,
        callback=duration_ms,
        help="How long --wait may take, such as 90s or 10m.",
    )
    return with_options(command, (wait, within))


def _for_members(context: click.Context, parameter: click.Parameter, service: str | None) -> None:
    """Refuse --service on a command for a whole node, and name the command that the user wants."""
    if service is not None:
        raise click.UsageError(
            "this command affects all services of a node; for one service, run"
            f" gale-ctl member {context.info_name} {service} NODE"
        )


no_service_option = click.option(
    "--service", hidden=True, expose_value=False, callback=_for_members, help="Names the command for one service."
)


@click.command()
@no_service_option
@wait_options
@node_action(warns=True)
async def drain(session: Session, name: str, why: str, wait: bool, within_ms: int) -> CommandResult:
    """Stop sending new flows to a node.

    The node keeps the flows that it has. The drain applies to all of its services, and stays in effect when the node
    fails or restarts. To drain it in one service only, use `member drain`.

    With --wait, the command returns when no flows are left, and shows their number on standard error until then.
    That needs an answer from every load balancer, except from one that is down and holds no floating address. In mode
    l4, flows end when the TCP connections have closed. A UDP flow ends after three minutes without a packet, or after
    30 seconds if it was never answered.

    In modes l2 and l3, gale waits until the node's agent reports that its TCP connections have ended. Without the
    agent, it waits until their clients have closed them or have been idle for three minutes. That takes at least
    five seconds, or forwarding.learning_time if that is less.

    Exit code 1 means that the drain was refused, or that flows were still open or could not be counted after --within.
    In the second case the node stays drained.

    \b
    Example:
      gale-ctl node drain web-1 --why "new disks" --wait
    """
    result = await set_drain(session, name, True, why)
    return await wait_drained(session, [name], within_ms / 1_000) if wait else result


async def wait_drained(session: Session, names: Sequence[str], within_s: float, service: str = "") -> CommandResult:
    """Wait until a node has no flows left, or until the time is up. With `service`, `names` are its members."""
    until_s = time.monotonic() + within_s
    wording = await session.wording()
    with progress(f"draining {', '.join(names)}", DRAIN_LOG_AFTER_S) as shown:
        for name in names:  # A member that has no flows gets no new ones, so they can be waited for in turn.
            while True:
                parts = await fetch_draining(session, name, service)
                answers = [part for part in parts if not part["error"]]
                awaited = [part for part in parts if not part["excused"] and part["flows"] != 0]
                done = bool(answers) and not awaited
                if done or time.monotonic() >= until_s:
                    break
                left = "; ".join(f"{wording(part['address'])}: {_flows_left(part)}" for part in awaited)
                shown.text = f"draining {name} for up to {within_s:g} s: {left or 'no answer'}"
                await asyncio.sleep(POLL_S)
            if not done:
                break
    waited = ", ".join(names) if done else name

    def lines() -> Iterable[str]:
        subject = f"member {waited} of {service}" if service else f"node {waited}"
        if done:
            yield f"{subject}: drained, all flows have ended"
        elif all(part["flows"] == 0 for part in answers):
            yield f"{subject}: flows may be left, because a load balancer that forwards them has not answered"
        else:
            yield f"{subject}: some flows have not ended in time"
        for part in answers:
            if part["flows"] != 0:
                yield f"{wording(part['address'])}: {_flows_left(part)}"
        for part in parts:
            if part["excused"]:
                yield f"{wording(part['address'])}: not waited for, because it is down and forwards nothing"
        yield from error_lines(wording.parts([part for part in parts if not part["excused"]]))

    return CommandResult({"id": name, "ended": done, "load_balancers": parts}, lines, failed=not done)


def _flows_left(part: Part) -> str:
    if part["error"]:
        return "no answer"
    return "not counted yet" if part["flows"] is None else f"{part['flows']} flows left"


async def fetch_draining(session: Session, name: str, service: str = "") -> list[dict[str, Any]]:
    """Return the remaining flows at each load balancer. A failed call is only reported, since the next may succeed."""
    try:
        return parts_to_dicts(await session.ask("GetDraining", pb.GetDrainingRequest(node=name, service=service)))
    except NoAnswerError as error:
        return [to_dict(pb.Draining(address="nobody", error=str(error)))]


@click.command()
@no_service_option
@node_action()
async def undrain(session: Session, name: str, why: str) -> CommandResult:
    """Send new flows to a drained node again.

    This undoes `node drain`. To undo `member drain`, use `member undrain`.
    """
    result = await set_drain(session, name, False, why)
    with suppress(RemoteError):  # The reason says, for example, in which services it is still drained.
        if reason := (await session.ask("GetNode", pb.GetNodeRequest(name=name, here=True))).node.reason:
            return replace(result, render=lambda: [*result.render(), f"node {name}: {reason}"])
    return result


async def set_drain(session: Session, name: str, on: bool, why: str) -> CommandResult:
    answer = await session.ask("SetDrain", pb.SetDrainRequest(node=name, on=on, why=why))
    later = "; it will be drained as soon as it is ready for traffic" if on and answer.phase != "draining" else ""
    return CommandResult(
        {"id": name, "phase": answer.phase, "drained": answer.drained},
        lambda: [f"node {name}: {shown_state(answer.phase)}{later}"],
    )


@click.command()
@click.option(
    "--for",
    "for_ms",
    metavar="TIME",
    callback=duration_ms,
    help="How long the ban lasts, such as 90s, 10m, 24h or 7d; at most a year. Default: until you unban.",
)
@node_action(warns=True)
async def ban(session: Session, name: str, for_ms: int, why: str) -> CommandResult:
    """Take a node out of all services at once.

    Unlike a drain, a ban ends the node's open flows. gale refuses the node's health checks until the ban ends. The ban
    stays in effect when the node restarts.

    \b
    Example:
      gale-ctl node ban web-2 --for 10m
    """
    return node_result(await session.ask("SetBan", pb.SetBanRequest(node=name, on=True, for_ms=for_ms, why=why)))


@click.command()
@node_action()
async def unban(session: Session, name: str, why: str) -> CommandResult:
    """Lift a node's ban.

    It does not matter whether gale or an operator banned the node. The node joins again, and its count of failures
    starts at zero.
    """
    return node_result(await session.ask("SetBan", pb.SetBanRequest(node=name, on=False, why=why)))


@click.command()
@node_action()
@click.argument("weight", metavar="WEIGHT|own", callback=own_or_number)
async def weight(session: Session, name: str, weight: int, why: str) -> CommandResult:
    """Set a node's weight, its relative share of new flows.

    WEIGHT is a number from 1 to 1000, and stays in effect when the node fails or restarts. The word "own" returns to
    the weight in the node's node.toml.

    \b
    Examples:
      gale-ctl node weight web-1 5
      gale-ctl node weight web-1 own
    """
    return node_result(await session.ask("SetWeight", pb.SetWeightRequest(node=name, weight=weight, why=why)))


@click.command()
@click.argument("name", metavar="NODE")
@click.option("--address", default="", metavar="IP", help="Address of the agent. By default, that of the waiting one.")
@why_option
@previewed()
async def admit(session: Session, name: str, address: str, why: str) -> CommandResult:
    """Let a waiting, replaced or removed agent use a node's name.

    `gale-ctl status` shows the agents that wait. The machine that has had the name so far loses it at once. If no agent
    of this name waits and you give no address, the first one to report gets the name, from anywhere.

    \b
    Example:
      gale-ctl node admit web-3
    """
    address = (await session.ask("AdmitNode", pb.AdmitNodeRequest(node=name, address=address, why=why))).address
    who = f"the agent at {address}" if address else "the next agent with this name"
    return CommandResult({"id": name, "address": address or None}, lambda: [f"node {name}: {who} is admitted"])


@click.command()
@click.argument("to", metavar="[LOAD_BALANCER]", default="", shell_complete=complete_load_balancer)
@why_option
@previewed(timeout_s=HAND_OVER_S)
async def transfer(session: Session, to: str, why: str) -> CommandResult:
    """Make another load balancer the Raft leader.

    LOAD_BALANCER is its name or IP address. If you leave it out, any other load balancer takes over.
    A leader that you have named stays the leader even if it holds a floating address, which slows its failover.

    Exit code 1 means that no other load balancer could take over, or that another one than LOAD_BALANCER did.
    """
    leader = (await session.ask("HandOver", pb.HandOverRequest(to=to, why=why))).leader
    missed = to not in ("", leader, host_of(leader))
    if missed:  # It may have been named by its host name.
        missed = load_balancer_names((await session.cluster_status())["load_balancers"]).get(leader) != to
    instead = f": it was elected instead of {to}" if missed else ""
    wording = await session.wording()
    return CommandResult({"leader": leader}, lambda: [f"leader {wording(leader)}{instead}"], failed=missed)


def node_result(node: pb.NodeStatus) -> CommandResult:
    """Describe a node after its ban or weight has changed."""
    until = node.banned_until if node.HasField("banned_until") else None
    ban_end = ""
    if node.phase == "banned":
        ban_end = f" until {until}" if until else " until unban"
    return CommandResult(
        {"id": node.id, "phase": node.phase, "weight": node.weight, "banned_until": until},
        lambda: [f"node {node.id}: {shown_state(node.phase)}{ban_end}, weight {node.weight}"],
    )
