"""Implements `gale-ctl cluster status` and `node list`. Both import the table library only if they print a table."""

from collections.abc import Iterable
from typing import TYPE_CHECKING

import click

from gale.cli.command import Session, query
from gale.cli.output import CommandResult

if TYPE_CHECKING:
    from rich.console import RenderableType


@click.command("status")
@click.option("--strong", is_flag=True, help="Read the latest committed state (a linearizable read). Needs a quorum.")
@query()
async def status(session: Session, strong: bool) -> CommandResult:
    """Show the load balancers, the nodes and the quorum.

    `gale-ctl status` is short for `gale-ctl cluster status`. Problems and warnings are listed below the tables, and the
    last line is a summary. In that line, the nodes that "route" are those that receive new flows.

    Exit code 1 means that there is no quorum. Forwarding continues without one, but the cluster cannot be changed.
    """
    cluster = await session.cluster_status(strong)

    def shown() -> "Iterable[RenderableType]":
        from rich.text import Text  # JSON output does not need this slow import.

        from gale.cli.tables import (
            hook_lines,
            load_balancer_table,
            node_interface_table,
            node_table,
            problem_lines,
            summary,
            unassigned_address_lines,
            warning_lines,
        )

        problems = [Text(line, "red") for line in problem_lines(cluster)]
        problems += [Text(line, "yellow") for line in (*unassigned_address_lines(cluster), *warning_lines(cluster))]
        return (
            load_balancer_table(cluster),
            *node_interface_table(cluster),
            *map(Text, hook_lines(cluster)),
            node_table(cluster),
            *problems,
            summary(cluster),
        )

    return CommandResult(cluster, shown, failed=not cluster["quorum"])


@click.command("list")
@query()
async def node_list(session: Session) -> CommandResult:
    """List the nodes and their health.

    A node in the phase "routing" is healthy and receives new flows. For any other node, "reason" says what is wrong.
    The column "checks" shows how many checks in a row each load balancer has counted. The column "checked by" appears
    when load balancers check some nodes themselves.

    \b
    Example:
      gale-ctl node list -o json | jq -r '.[] | select(.phase != "routing") | .id'
    """
    cluster = await session.cluster_status()

    def shown() -> "Iterable[RenderableType]":
        from gale.cli.tables import node_table  # JSON output does not need this slow import.

        return [node_table(cluster)]

    return CommandResult(cluster["nodes"], shown)
