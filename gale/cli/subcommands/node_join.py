"""Implements `gale-ctl node join`, which sets this machine up as a node or repairs it, and starts gale-node."""

import asyncio
import os
import socket

import click

from gale.cli.errors import debug_option, one_line_errors
from gale.cli.progress import progress
from gale.cli.setup import unit
from gale.cli.setup.files import NODE, node_toml
from gale.cli.setup.permissions import Use, write_file
from gale.cli.setup.steps import load_balancer_argument, obtain_certificate, port_of, require_root, start, token_option
from gale.config import NodeConfig, load_node
from gale.config.reading import parse_toml, read_text
from gale.config.writing import with_values
from gale.errors import ConfigError, HostError
from gale.installed.installation import installation
from gale.net.identities import Identity, Role
from gale.net.joining import Token
from gale.node import load_balancers
from gale.node.status_line import has_joined
from gale.rpc.patience import patiently

JOINED_WITHIN_S = 60.0


@click.command("join")
@load_balancer_argument
@token_option
@click.option("--name", metavar="NAME", help="Name of the node. By default it is this machine's host name.")
@debug_option
@one_line_errors("gale-ctl")
def node_join(address: str, token_text: str, name: str | None, debug: bool) -> None:
    """Add this machine to a cluster as a node that runs gale-node.

    LOAD_BALANCER is the private address of any load balancer, and `gale-ctl cluster token create --role node` makes the
    token. This gets a certificate, writes /etc/gale/node.toml, starts gale-node under systemd, and waits until the
    cluster has accepted the node. Without systemd, it prints the command that starts gale-node.

    Run it again if the node's certificate has expired, if the load balancers have other addresses, or if the cluster
    was made anew. It then replaces the addresses and the certificate, keeps the rest of node.toml, and restarts
    gale-node.

    Exit code 1 means that the cluster has not accepted the node, and the message says why.

    \b
    Example:
      sudo gale-ctl node join 192.168.1.2 --token TOKEN
    """
    token = Token.parse(token_text)
    if installation().is_image:
        raise HostError("this image is for load balancers: on a node, install the Debian package or the wheel")
    require_root()
    existing = _existing_config(name)
    try:
        name = Identity(Role.NODE, existing.name if existing else name or socket.gethostname()).name
    except ValueError as error:
        raise ConfigError(f"--name {error}") from error
    reply = obtain_certificate(NODE, address, token, name, existing.address if existing else "")
    text = node_toml(name, reply.load_balancers, reply.ports["node_port"], port_of(address))
    if existing:
        _repair_config(existing, text, port_of(address))
        click.echo(f"{NODE.config}: node {name} has a new certificate and the present load balancers")
    else:
        NODE.write(NODE.config, text.encode())
        click.echo(f"{NODE.config}: node {name}; add a table [health] to have gale-node check your server")
    load_balancers.forget(load_balancers.state_directory())
    if not unit.has_systemd() and unit.is_agent_running():
        raise HostError("gale-node still runs with its old settings", remedy="restart it")
    if start(NODE, restart=True):
        with progress(f"waiting up to {JOINED_WITHIN_S:g} s for the cluster to accept this node"):
            status = asyncio.run(patiently(lambda: _joined_status(name), JOINED_WITHIN_S))
        click.echo(f"gale-node is running. {status}")


def _existing_config(name: str | None) -> NodeConfig | None:
    """Return the node.toml that an earlier join has written, if there is one. Raises GaleError for any other."""
    if not os.path.lexists(NODE.config):
        return None
    existing = load_node(NODE.config)
    if not (existing.tls and existing.tls.cert == NODE.cert):
        remedy = "it was written by hand: move it away, join, and then copy your own settings into the new one"
        raise HostError(f"{NODE.config}: exists already", remedy=remedy)
    if name not in (None, existing.name):
        remedy = f"to rename the node, set node.name there to {name!r}, and run this command again"
        raise HostError(f"{NODE.config}: exists already, for node {existing.name}", remedy=remedy)
    return existing


def _repair_config(existing: NodeConfig, fresh: str, join_port: int) -> None:
    """Copy the load balancers of a fresh node.toml into the existing one. Raises GaleError."""
    values = {("load_balancer", "addresses"): parse_toml(NODE.config, fresh)["load_balancer"]["addresses"]}
    if existing.tls and existing.tls.join_port != join_port:
        values["tls", "join_port"] = join_port
    path = NODE.config.resolve()
    write_file(path, with_values(read_text(path), values).encode(), Use.EDITED_SETTINGS)


async def _joined_status(name: str) -> str:
    """Return the agent's status line. Raises a temporary HostError until the cluster has accepted the node."""
    line = unit.status_line(NODE.role)
    if not has_joined(name, line):
        summary = f"gale-node is set up, but the cluster has not accepted it within {JOINED_WITHIN_S:g} s"
        raise HostError(summary, remedy=line or "see journalctl -u gale-node", temporary=True)
    return line
