"""Defines gale-node, the agent that registers this machine as a node and reports its health."""

import faulthandler
import os
from contextlib import suppress
from functools import partial
from pathlib import Path

import click

import gale
from gale.cli.errors import OneLineCommand, debug_option, one_line_errors
from gale.cli.log_options import log_format_option
from gale.errors import HostError
from gale.runtime.hangup import hangup_deferred

DEFAULT_CONFIG = Path("/etc/gale/node.toml")


@click.command(cls=OneLineCommand, context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--config", type=click.Path(path_type=Path), help=f"Configuration file. Default: {DEFAULT_CONFIG}.")
@click.option("--check", is_flag=True, help="Check the configuration and this machine, then exit.")
@click.option(
    "--undo",
    is_flag=True,
    help="Undo the changes that a killed gale-node left on this machine, then exit. With --config, also remove that"
    " node's WireGuard interface.",
)
@log_format_option
@debug_option
@click.version_option(gale.__version__, prog_name="gale-node")
@one_line_errors("gale-node")
@hangup_deferred()
def main(config: Path | None, check: bool, undo: bool, log_format: str, debug: bool) -> None:
    """Register this machine as a node, and report its health to every load balancer.

    For services in modes l2 and l3, gale-node also configures this machine to accept their traffic. When it stops, it
    drains the node, and undoes those changes unless open connections need them. Send SIGHUP to reload the
    configuration, and SIGUSR1 to end the agent for a restart, without a drain.

    \b
    Exit codes:
      0  gale-node finished, or was asked to stop.
      1  Something is missing on this machine, the kernel or a load
         balancer refused, or the certificates are unusable.
      2  The configuration or an option is wrong. Nothing was started.
    """
    # These imports take a second, so they come after SIGHUP is deferred.
    import uvloop

    from gale.cli.preflight import check_summary, exit_with_obstacles, node_obstacles, print_warnings
    from gale.config import load_node
    from gale.net.identities import Role
    from gale.net.tls import credentials
    from gale.node import agent
    from gale.node.wireguard import NodeWireGuard
    from gale.runtime.log import configure, logging_in_background
    from gale.runtime.systemd import ServiceManager

    if undo:
        configure("debug" if debug else "info", log_format)
        if not agent.undo():
            raise HostError("some changes could not be undone: see the lines above")
        if config and (wireguard := load_node(config).wireguard):
            NodeWireGuard(wireguard).close()
        click.echo("all changes of gale-node on this machine are undone")
        return
    config = config or DEFAULT_CONFIG
    settings = load_node(config)
    if check:
        credentials(settings.tls, Role.NODE, [settings.name])
        obstacles = list(node_obstacles(settings))
        load_balancers = ", ".join(settings.load_balancers)
        click.echo(f"{check_summary(config, obstacles)}; node {settings.name} sends checks to {load_balancers}")
        print_warnings(obstacles)
        return
    configure("debug" if debug else "info", log_format)
    faulthandler.enable()  # prints a traceback when the watchdog ends a stuck process with SIGABRT
    node_agent = agent.NodeAgent(settings, partial(load_node, config), ServiceManager.of(os.environ))
    obstacles = []
    with suppress(Exception):  # A failure to examine the machine is no reason to refuse the start.
        obstacles = list(node_obstacles(settings))
    try:
        with logging_in_background():
            uvloop.run(node_agent.run(obstacles))
    except HostError as error:
        if debug:
            raise
        exit_with_obstacles("gale-node", error, dict.fromkeys((*obstacles, str(error))))


if __name__ == "__main__":
    main()
