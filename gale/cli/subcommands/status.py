"""gale-ctl: the cluster's status, and the list of its nodes."""

from collections.abc import Iterable
from typing import TYPE_CHECKING

import click

from gale.cli.command import Session, query
from gale.cli.output import CommandResult

if TYPE_CHECKING:
    from rich.console import RenderableType


@click.command("status")
@click.option("--strong", is_flag=True, help="Read the latest committed state. Needs a quorum.")
@query()
async def status(session: Session, strong: bool) -> CommandResult:
    """Show the leader, the followers and the state of every node.

    The exit code 1 means that there is no quorum."""
    cluster = await session.cluster_status(strong)

    def shown() -> "Iterable[RenderableType]":
        from rich.text import Text  # not for JSON

        from gale.cli.tables import (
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
            node_table(cluster),
            *problems,
            summary(cluster),
        )

    return CommandResult(cluster, shown, failed=not cluster["quorum"])


@click.command("list")
@query()
async def node_list(session: Session) -> CommandResult:
    """List the nodes with their phase, checks and fails.

    Each row shows the load balancers that get the node's checks, and why it does not serve."""
    cluster = await session.cluster_status()

    def shown() -> "Iterable[RenderableType]":
        from gale.cli.tables import node_table  # not for JSON

        return [node_table(cluster)]

    return CommandResult(cluster["nodes"], shown)
