"""Implements `gale-ctl cluster remove`."""

from collections.abc import Iterable
from contextlib import suppress

import click

from gale.cli.command import Session, complete_load_balancer
from gale.cli.confirm import previewed
from gale.cli.output import CommandResult
from gale.cli.subcommands.node import why_option
from gale.cli.subcommands.tls import people
from gale.core.versions import ADMISSIONS_SINCE, parse_version
from gale.errors import RemoteError
from gale.rpc.to_dict import to_dict
from gale.rpc.v1 import api_pb2 as pb

REMOVE_S = 40.0


@click.command()
@click.argument("load_balancer", shell_complete=complete_load_balancer)
@why_option
@previewed(warns=True, timeout_s=REMOVE_S)
async def remove(session: Session, load_balancer: str, why: str) -> CommandResult:
    """Take a load balancer out of the cluster, and revoke its certificate.

    It may be running or dead. It stops voting, hands over the leadership and its floating addresses, and is then
    removed. The command is refused if the others would have no quorum. It works only in a cluster that was made by
    `gale-ctl cluster init`.

    Before another machine gets the removed address, delete it from load_balancer_quorum.addresses in the other files.
    A load balancer that was down while all the others were replaced has to be removed, and to join again.

    Exit code 1 means that it no longer votes, but has not finished handing over. The cluster completes the removal by
    itself as soon as another load balancer can take over.

    \b
    Example:
      gale-ctl cluster remove lb-2 --why "replaced by new hardware"
    """
    wording = await session.wording()  # The cluster forgets the name of a load balancer that is removed.
    request = pb.RemoveLoadBalancerRequest(load_balancer=load_balancer, why=why)
    answer = to_dict(await session.ask("RemoveLoadBalancer", request))
    advice = await _certificate_advice(session)

    def lines() -> Iterable[str]:
        if answer["removed"]:
            yield f"load balancer {answer['load_balancer']}: removed, and its certificate is revoked"
        else:
            yield (
                f"load balancer {answer['load_balancer']}: no longer votes, but is not removed until another one has"
                " taken over from it: see gale-ctl address list"
            )
        yield advice
        yield f"these load balancers vote: {', '.join(answer['voters'])}"

    return CommandResult(answer, lambda: map(wording, lines()), failed=not answer["removed"])


async def _certificate_advice(session: Session) -> str:
    """Say which certificates of people remain valid after a removal."""
    with suppress(RemoteError):
        versions = [lb["version"] for lb in (await session.cluster_status())["load_balancers"] if lb["version"]]
        if min(map(parse_version, versions), default=()) >= ADMISSIONS_SINCE:
            valid = [f"{person['role']} {person['name']}" for person in await people(session) if person["keys"]]
            return (
                f"only recorded certificates are valid now, which for people are: {', '.join(valid) or 'none'};"
                " to change that, run gale-ctl tls revoke NAME or gale-ctl tls admit FILE"
            )
    return "its copy of the authority's key can issue valid certificates until all load balancers run gale 0.10"
