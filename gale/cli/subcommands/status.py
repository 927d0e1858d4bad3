"""Implements `gale-ctl cluster status` and `node list`. Both import the table library only if they print a table."""

from collections.abc import Iterable
from typing import TYPE_CHECKING

import click

from gale.cli.command import Session, query
from gale.cli.output import CommandResult
from gale.cli.overview import fetch_overview

if TYPE_CHECKING:
    from rich.console import RenderableType


@click.command("status")
@click.option("--strong", is_flag=True, help="Read the latest committed state (a linearizable read). Needs a quorum.")
@click.option(
    "--details",
    is_flag=True,
    help="Also show the consequences of problems, the nodes, Raft's roles and indexes, versions and forwarding paths.",
)
@query()
async def status(session: Session, strong: bool, details: bool) -> CommandResult:
    """Show whether clients are served, and what is wrong.

    The first line is a summary. Problems follow, each with its cause and the next step, and then the services and the
    load balancers. `gale-ctl status` is short for `gale-ctl cluster status`.

    A load balancer is active if clients are sent to it, and a standby if it waits to take over a floating address. In
    -o json, "serving" has this role, and "role" says whether it is Raft's leader or a follower.

    Exit code 1 means that there is no quorum. Forwarding and health checks continue, but changes are refused.
    For other trouble, scripts can read "impact" in -o json, which is none, in_doubt or not_served.
    """
    cluster = await fetch_overview(session, strong)

    def shown() -> "Iterable[RenderableType]":
        from gale.cli.status_tables import status_screen  # JSON output does not need this slow import.

        return status_screen(cluster, details)

    return CommandResult(cluster, shown, failed=not cluster["quorum"])


@click.command("list")
@query()
async def node_list(session: Session) -> CommandResult:
    """List the nodes and their health.

    A healthy node receives new flows. For any other node, "reason" says what is wrong.
    "passes at" counts the running load balancers at which it passes its checks. The column "checked by" appears when
    load balancers check some nodes themselves. In JSON, the phase of a healthy node is "routing".

    \b
    Example:
      gale-ctl node list -o json | jq -r '.[] | select(.phase != "routing") | .id'
    """
    cluster = await session.cluster_status()

    def shown() -> "Iterable[RenderableType]":
        from gale.cli.tables import node_table  # JSON output does not need this slow import.

        return [node_table(cluster)]

    return CommandResult(cluster["nodes"], shown)
