"""Implements `gale-ctl cluster recover`."""

from collections.abc import Iterable

import click

from gale.cli.command import Session, action
from gale.cli.confirm import Confirmation
from gale.cli.output import CommandResult
from gale.cli.subcommands.node import why_option
from gale.errors import GaleError
from gale.installation import installation
from gale.rpc.to_dict import to_dict
from gale.rpc.v1 import api_pb2 as pb

RECOVER_S = 90.0


@click.command()
@click.option("--dry-run", is_flag=True, help="Show what would be given up, but do not change anything.")
@click.option("--yes", "-y", is_flag=True, help="Do not ask for confirmation. Without a terminal, this is required.")
@why_option
@action(timeout_s=RECOVER_S)
async def recover(session: Session, dry_run: bool, yes: bool, why: str) -> CommandResult:
    """Let this load balancer continue after the majority is lost for good.

    Run it on a survivor while gale-lb is running there. It keeps the state, the certificates and the open connections,
    and has a quorum by itself afterwards. Load balancers that answer copy its log and vote again. Those that do not
    answer are given up, and stay out if they come back. Changes that only they had received are lost.

    The command is refused while the cluster has a quorum, or while a load balancer that answers has a newer log.
    Exit code 1 after the recovery means that a load balancer that answers does not vote yet.

    \b
    Example:
      gale-ctl cluster recover --why "the rack has burnt down"
    """
    confirmation = Confirmation(dry_run, yes)
    answer = to_dict(await session.ask("RecoverCluster", pb.RecoverClusterRequest(dry_run=True)))
    wording = await session.wording()
    confirmation.warn(list(map(wording, answer["warnings"])))
    if not dry_run:
        if not (yes or confirmation.asks):
            raise GaleError("not confirmed: nothing was changed; run this on a terminal, or add --yes")
        request = pb.RecoverClusterRequest(give_up=answer["given_up"], why=why)
        answer = to_dict(await session.ask("RecoverCluster", request))

    def lines() -> Iterable[str]:
        if dry_run:
            yield f"load balancer {answer['load_balancer']}: can recover the cluster; nothing was changed"
            return
        yield f"load balancer {answer['load_balancer']}: has recovered the cluster, and leads it"
        for address in answer["kept"]:
            waits = address in answer["behind"]
            yield f"load balancer {address}: {'does not vote yet: see gale-ctl status' if waits else 'votes again'}"
        if answer["given_up"] and answer["managed"]:
            yield "the lost machines' disks still have the authority's key, so erase them before you give them away"
            yield f"to add load balancers, run {installation().while_running('gale-ctl cluster token create')}"
        elif answer["given_up"]:
            yield "to replace the lost load balancers, start gale-lb on machines with the same addresses and lb.toml"

    return CommandResult(answer, lambda: map(wording, lines()), failed=bool(answer["behind"]))
