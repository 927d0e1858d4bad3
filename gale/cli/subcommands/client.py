"""gale-ctl client: bans of clients' addresses and networks."""

from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import click

from gale.cli.ban_warnings import self_ban_warnings, unban_command
from gale.cli.command import ClickFunction, Command, Session, action, query
from gale.cli.confirm import Confirmation, confirmed, dry_run_option, undo_lines, yes_option
from gale.cli.output import CommandResult, with_options
from gale.cli.subcommands.ban_lists import ALIGNED_MAX, NO_BANS, BanFile, Listed, list_text, read_bans, until_text
from gale.cli.subcommands.config_changes import CHANGE_S, pending_load_balancers
from gale.cli.subcommands.node import duration_ms, why_option
from gale.core.access.bans import parse_ban_network, split_networks, too_many, validate_ban_owner
from gale.core.admin_commands import BAN_MAX_MS, BAN_TOO_LONG, WHY_MAX
from gale.errors import ConfigError
from gale.rpc.to_dict import to_dict
from gale.rpc.v1 import api_pb2 as pb

BANS_PER_MESSAGE = 32


@click.group()
def client() -> None:
    """Ban clients from all services, and list the bans."""


def network_options(command: Command) -> ClickFunction:
    networks = click.argument("networks", metavar="[NETWORK]...", nargs=-1)
    file = click.option(
        "--file", type=click.Path(path_type=Path), help="A file with a network on each line, or what `list` prints."
    )
    owner = click.option("--owner", default="", metavar="NAME", help="Whose ban it is. Bans of other owners stay.")
    return with_options(action(timeout_s=CHANGE_S)(command), (networks, file, owner, why_option))


@client.command()
@click.option(
    "--for", "for_ms", metavar="TIME", callback=duration_ms, help='Duration, e.g. "1h". Default: until unban.'
)
@dry_run_option
@yes_option
@network_options
@confirmed
async def ban(
    session: Session,
    networks: tuple[str, ...],
    file: Path | None,
    for_ms: int,
    owner: str,
    why: str,
    confirmation: Confirmation,
) -> CommandResult:
    """Drop all packets of addresses or networks, on every load balancer. Their open connections end."""
    wanted, why = _read(networks, file, owner), _shortened(why)
    given = {name: value for name, value in (("owner", owner), ("why", why)) if value}
    if for_ms and wanted.listed:
        if for_ms > BAN_MAX_MS:
            raise ConfigError(BAN_TOO_LONG)
        given["until"] = (datetime.now(UTC) + timedelta(milliseconds=for_ms)).isoformat()
    listed = [{**each, "who": "", "why": _shortened(each["why"]), **given} for each in wanted.listed]
    banned = list(dict.fromkeys((*wanted.networks, *(each["network"] for each in listed))))
    warnings = await self_ban_warnings(session, banned)
    confirmation.warn(warnings)
    if confirmation.dry_run:
        plan = {"networks": banned, "dry_run": True, "warnings": warnings, "undo": ""}
        return CommandResult(plan, lambda: [f"{_whom(banned)}: to be banned", "dry run: nothing was changed"])
    undo = await unban_command(session, banned, owner) if warnings else ""
    answer = await _send(session, wanted.networks, listed, on=True, for_ms=for_ms, owner=owner, why=why)
    answer |= {"dry_run": False, "warnings": warnings, "undo": undo}

    def lines() -> Iterator[str]:
        if wanted.networks:
            own = [each for each in answer["bans"] if each["network"] == wanted.networks[0]]
            own = [each for each in own if each["owner"] == owner] or own
            yield f"{_whom(wanted.networks)}: banned until {until_text(own[0]) if own else 'now'}"
            if len(wanted.networks) == 1:
                others = (each for each in answer["bans"] if each["owner"] != owner and each not in own)
                yield from (f"also {_describe_ban(each, wanted.networks)}" for each in others)
        if listed or not wanted.networks:
            yield f"bans of the list: {len(listed) - answer['expired']} in force, {answer['expired']} expired"
        if wanted.total > len(listed):
            yield f"the list has only {len(listed)} of {wanted.total} bans: `client list --limit 0` prints all"
        yield from undo_lines(undo, warnings)

    return _result(answer, lines())


@client.command()
@click.option("--all", "everything", is_flag=True, help="Lift all bans of --owner.")
@network_options
async def unban(
    session: Session, networks: tuple[str, ...], file: Path | None, everything: bool, owner: str, why: str
) -> CommandResult:
    """Lift the bans of exactly these addresses or networks: those of --owner, or else those of every owner."""
    if everything and (networks or file or not owner):
        raise ConfigError("--all lifts all bans of one owner: give --owner, and neither networks nor --file")
    wanted = _read(networks, file, owner, required=not everything)
    lifted = list(dict.fromkeys((*wanted.networks, *(each["network"] for each in wanted.listed))))
    answer = await _send(session, lifted, (), on=False, all=everything, owner=owner, why=_shortened(why))

    def lines() -> Iterator[str]:
        result = "ban lifted" if answer["changed"] == len(lifted) == 1 else f"bans lifted: {answer['changed']}"
        yield f"{f'owner {owner}' if everything else _whom(lifted)}: {result if answer['changed'] else 'no such ban'}"
        yield from (f"still {_describe_ban(each, lifted)}" for each in answer["bans"])

    return _result(answer, lines())


@client.command("list")
@click.argument("address", default="")
@click.option("--limit", type=click.IntRange(0, 1 << 31), default=100, show_default=True, help="The most bans; 0: all.")
@query(timeout_s=CHANGE_S)
async def client_list(session: Session, address: str, limit: int) -> CommandResult:
    """List the bans, the newest first, or those that hold ADDRESS."""
    answer = to_dict(await session.ask("GetClientBans", pb.GetClientBansRequest(client=address, most=limit)))
    bans = answer["bans"]

    def text() -> str:
        if not bans:
            return f"{address} is not banned\n" if address else f"{NO_BANS}\n"
        is_cut = not address and len(bans) < answer["total"] and len(bans) <= ALIGNED_MAX
        return list_text(bans) + (f"{len(bans)} of {answer['total']} bans: --limit 0 shows all\n" if is_cut else "")

    return CommandResult(answer, list, document=text)


def _read(networks: tuple[str, ...], file: Path | None, owner: str, required: bool = True) -> BanFile:
    """Validate the arguments, and return the networks of the command line and the file. Raises ConfigError."""
    wanted = read_bans(file) if file else BanFile()
    try:
        validate_ban_owner(owner)
        wanted.networks = list(dict.fromkeys((*map(parse_ban_network, networks), *wanted.networks)))
    except ValueError as error:
        raise ConfigError(str(error)) from None
    if required and not (wanted.networks or wanted.listed or wanted.is_list):
        raise ConfigError("name an address or a network, or a --file with some")
    if reason := too_many(len(wanted.networks) + len(wanted.listed)):
        raise ConfigError(reason)
    return wanted


def _shortened(why: str) -> str:
    return why[:WHY_MAX].encode(errors="replace").decode()


async def _send(session: Session, networks: list[str], listed: Sequence[Listed], **fields: Any) -> dict[str, Any]:
    """Send a request in pieces. Return its answer, with the load balancers that have not carried it out yet."""
    pieces = [pb.SetClientBansRequest(networks=part, **fields) for part in split_networks(networks)]
    for first in range(0, len(listed), BANS_PER_MESSAGE):
        part = [pb.BannedClient(**each) for each in listed[first : first + BANS_PER_MESSAGE]]
        pieces.append(pb.SetClientBansRequest(listed=part, **fields))
    if fields.get("all"):
        pieces.append(pb.SetClientBansRequest(**fields))
    if pieces:
        answer = await session.ask("SetClientBans", iter(pieces))
    else:  # an empty list changes nothing
        present = await session.ask("GetClientBans", pb.GetClientBansRequest(most=1))
        answer = pb.SetClientBansResponse(total=present.total)
    return {**to_dict(answer), "pending": await pending_load_balancers(session)}


def _result(answer: dict[str, Any], lines: Iterable[str]) -> CommandResult:
    pending = [f"{address}: not carried out yet: {reason}" for address, reason in answer["pending"].items()]
    shown = [*lines, *pending]
    return CommandResult(answer, lambda: shown)


def _whom(networks: Sequence[str]) -> str:
    return f"client {networks[0]}" if len(networks) == 1 else f"{len(networks)} networks"


def _describe_ban(ban: Listed, named: Sequence[str]) -> str:
    """Describe a ban that holds one of the named networks, and that the command has left alone."""
    part = "" if list(named) == [ban["network"]] else f" as part of {ban['network']}"
    owner = f" by owner {ban['owner']}" if ban["owner"] else ""
    return f"banned{part}{owner}, until {until_text(ban)}"
