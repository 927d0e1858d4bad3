"""Implements `gale-ctl cluster recover`."""

from collections.abc import Iterable

import click

from gale.cli.command import Session, action
from gale.cli.confirm import Confirmation
from gale.cli.output import CommandResult
from gale.cli.subcommands.node import why_option
from gale.errors import GaleError
from gale.installed.installation import installation
from gale.rpc.to_dict import to_dict
from gale.rpc.v1 import api_pb2 as pb

RECOVER_S = 90.0


@click.command()
@click.option("--temporary", is_flag=True, help="Give nobody up: the others become members again when they return.")
@click.option("--dry-run", is_flag=True, help="Show what would be given up, but do not change anything.")
@click.option("--yes", "-y", is_flag=True, help="Do not ask for confirmation. Without a terminal, this is required.")
@why_option
@action(timeout_s=RECOVER_S)
async def recover(session: Session, temporary: bool, dry_run: bool, yes: bool, why: str) -> CommandResult:
    """Let this load balancer continue after the majority is lost.

    Run it on a survivor while gale-lb is running there. It keeps the state, the certificates and the open connections,
    and has a quorum by itself afterwards. Load balancers that answer copy its log and vote again. Those that do not
    answer are given up, and stay out if they come back. Changes that only they had received are lost.

    With --temporary, those that do not answer copy the log and vote again by themselves when they return. With
    enforce_single_configuration, their lb.toml must first match the survivor's.

    The command is refused while the cluster has a quorum, or while a load balancer that answers has a newer log.
    Exit code 1 after the recovery means that a load balancer that answers does not vote yet.

    \b
    Examples:
      gale-ctl cluster recover --temporary --why "lb-2 is off until Monday"
      gale-ctl cluster recover --why "the rack has burnt down"
    """
    confirmation = Confirmation(dry_run, yes)
    answer = to_dict(await session.ask("RecoverCluster", pb.RecoverClusterRequest(dry_run=True, temporary=temporary)))
    if temporary and not answer["temporary"]:
        raise GaleError("this gale-lb is older than 0.8, and does not know --temporary: nothing was changed")
    wording = await session.wording()
    confirmation.warn(list(map(wording, answer["warnings"])))
    if not dry_run:
        if not (yes or confirmation.asks):
            raise GaleError("not confirmed: nothing was changed; run this on a terminal, or add --yes")
        request = pb.RecoverClusterRequest(give_up=answer["given_up"], why=why, temporary=temporary)
        answer = to_dict(await session.ask("RecoverCluster", request))

    def lines() -> Iterable[str]:
        if dry_run:
            yield f"load balancer {answer['load_balancer']}: can recover the cluster; nothing was changed"
            return
        yield f"load balancer {answer['load_balancer']}: has recovered the cluster, and leads it"
        for address in answer["kept"]:
            waits = address in answer["behind"]
            yield f"load balancer {address}: {'does not vote yet: see gale-ctl status' if waits else 'votes again'}"
        for address in answer["awaited"]:
            yield f"load balancer {address}: becomes a member again by itself when it returns"
        if answer["given_up"] and answer["managed"]:
            yield "the lost machines' disks still have the authority's key, so only recorded certificates are valid now"
            yield f"to add load balancers, run {installation().while_running('gale-ctl cluster token create')}"
        elif answer["given_up"]:
            yield "to replace the lost load balancers, start gale-lb on machines with the same addresses and lb.toml"

    return CommandResult(answer, lambda: map(wording, lines()), failed=bool(answer["behind"]))
