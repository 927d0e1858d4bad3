"""Implements `gale-ctl cluster admit`."""

from collections.abc import Iterator

import click

from gale.cli.command import Session, action, complete_load_balancer, error_lines
from gale.cli.confirm import dry_run_option
from gale.cli.output import CommandResult
from gale.rpc.to_dict import to_dict
from gale.rpc.v1 import api_pb2 as pb

ADMIT_S = 10.0


@click.command()
@click.argument("load_balancer", shell_complete=complete_load_balancer)
@dry_run_option
@action(timeout_s=ADMIT_S)
async def admit(session: Session, load_balancer: str, dry_run: bool) -> CommandResult:
    """Accept the new key of a reinstalled load balancer.

    This is for a hand-written list without [tls]. Start gale-lb on that machine, and run the command on another one. A
    load balancer that is off meanwhile asks you to repeat it later.

    \b
    Example:
      gale-ctl cluster admit 192.168.1.4
    """
    request = pb.AdmitLoadBalancerRequest(load_balancer=load_balancer, dry_run=dry_run)
    answer = to_dict(await session.ask("AdmitLoadBalancer", request))
    accepts = "would accept the new key" if dry_run else "accepts the new key"
    parts = await session.named(answer["load_balancers"])

    def lines() -> Iterator[str]:
        for part in parts:
            if not part["error"]:
                yield f"{part['address']}: {accepts if part['admitted'] else 'was offered no new key'}"
        yield from error_lines(parts)

    return CommandResult(answer, lines)
