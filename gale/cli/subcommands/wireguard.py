"""Implements `gale-ctl wireguard`, and `node invite`, `expel` and `rekey` for gale's WireGuard network."""

import os
import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import click
from rich.markup import escape
from rich.table import Column, Table

from gale.cli.command import Session, action, error_lines, node_argument, query, require_answer
from gale.cli.errors import debug_option, one_line_errors
from gale.cli.output import CommandResult
from gale.cli.setup.permissions import Use, make_folder, write_file
from gale.cli.subcommands.node import node_action
from gale.config import NodeConfig, load_node
from gale.config.wireguard import KEY_FILE, WireGuardLoadBalancer, invitation
from gale.errors import ConfigError
from gale.net.wireguard_keys import new_private_key, public_key, read_key
from gale.node.wireguard import NodeWireGuard
from gale.rpc.management.wireguard import peer_messages
from gale.rpc.to_dict import parts_to_dicts, to_dict
from gale.rpc.v1 import api_pb2 as pb

STATE_DIRECTORY = Path("/var/lib/gale")
REKEY_S = 15.0
DEAD_AFTER_S = 180
"""WireGuard stops using a session key this many seconds after its handshake."""


@click.group()
def wireguard() -> None:
    """Show the tunnels of gale's WireGuard network, and create keys."""


@wireguard.command()
@click.option(
    "--file",
    type=click.Path(path_type=Path),
    default=STATE_DIRECTORY / KEY_FILE,
    show_default=True,
    help="File that holds the private key.",
)
@debug_option
@one_line_errors("gale-ctl")
def key(file: Path, debug: bool) -> None:
    """Print this load balancer's WireGuard public key.

    If there is no private key yet, it is created first.

    \b
    Example:
      sudo gale-ctl wireguard key
    """
    click.echo(public_key(make_key(file)))


def make_key(path: Path) -> str:
    """Return the private key in a file, and first create the file if it does not exist. Raises GaleError."""
    if not os.path.exists(path):
        if not os.path.exists(path.parent):
            make_folder(path.parent, Use.OWN_FOLDER)
        write_file(path, f"{new_private_key()}\n".encode(), Use.OWN_SECRET, replace=False)
    return read_key(path)


@wireguard.command()
@click.option(
    "--config", type=click.Path(path_type=Path), help="On a node, give its node.toml to show that node's tunnels."
)
@query()
async def status(session: Session, config: Path | None) -> CommandResult:
    """Show the WireGuard tunnels of every load balancer.

    Each row has the peer's endpoint, the time since the last handshake, and the traffic.

    Exit code 1 means that a tunnel has had no handshake for three minutes, so it carries no packets, or that a load
    balancer did not answer.

    \b
    Examples:
      gale-ctl wireguard status
      sudo gale-ctl wireguard status --config /etc/gale/node.toml
    """
    if config:
        parts = [to_dict(_node_peers(load_node(config)))]
    else:
        parts = parts_to_dicts(await session.ask("GetWireGuardPeers", pb.GetWireGuardPeersRequest()))
        require_answer(parts)
    failed = any(part["error"] or not all(map(_is_alive, part["peers"])) for part in parts)
    named = parts if config else await session.named(parts)
    return CommandResult(parts, lambda: [_peer_table(named), *error_lines(named)], failed)


def _node_peers(config: NodeConfig) -> pb.WireGuardPeers:
    """Read the tunnels of the node on this machine from the kernel. Raises ConfigError if it uses no WireGuard."""
    if config.wireguard is None:
        raise ConfigError(f"node {config.name} is not in a WireGuard network of gale: it has no [wireguard]")
    names = {member.key: member.ip for member in config.wireguard.members}
    return pb.WireGuardPeers(
        address=config.name, peers=peer_messages(names, NodeWireGuard(config.wireguard).read_peers(), time.time())
    )


def _is_alive(peer: Mapping[str, Any]) -> bool:
    return peer["handshake_age_s"] is not None and peer["handshake_age_s"] < DEAD_AFTER_S


def _peer_table(parts: Iterable[Mapping[str, Any]]) -> Table:
    """Lay out the tunnels. A handshake that is too old is shown in red."""
    right = (Column(name, justify="right") for name in ("last handshake", "bytes in", "bytes out"))
    table = Table("tunnel of", "to", "address", "endpoint", *right, box=None)
    for part in parts:
        for peer in part["peers"]:
            age_s = peer["handshake_age_s"]
            handshake = "none" if age_s is None else f"{age_s} s ago"
            table.add_row(
                part["address"],
                escape(peer["name"]),
                peer["addresses"][0],
                peer["endpoint"],
                f"[{'green' if _is_alive(peer) else 'bold red'}]{handshake}[/]",
                str(peer["received_bytes"]),
                str(peer["sent_bytes"]),
            )
    return table


@click.command()
@node_action(warns=True)
async def invite(session: Session, name: str, why: str) -> CommandResult:
    """Invite a machine to join gale's WireGuard network as a node.

    This prints a complete node.toml, which includes a private key. Copy it to the machine and run `gale-node --config
    FILE` there. Once the node has joined, the file is useless to anybody else. Inviting a node again gives it a new key
    and the same address.

    \b
    Example:
      gale-ctl node invite web-1 > web-1.toml
    """
    private_key = new_private_key()
    request = pb.InviteNodeRequest(node=name, key=public_key(private_key), why=why)
    answer = await session.ask("InviteNode", request)
    members = [(WireGuardLoadBalancer(lb.ip, lb.endpoint, lb.key), lb.port) for lb in answer.load_balancers]
    address = f"{answer.address}/{answer.prefix_length}"
    text = invitation(name, address, private_key, members)
    return CommandResult({"id": name, "address": address, "key": private_key, "config": text}, text.splitlines)


@click.command()
@node_action(warns=True)
async def expel(session: Session, name: str, why: str) -> CommandResult:
    """Remove a node from gale's WireGuard network.

    Its connections end, and its key is no longer accepted.
    """
    await session.ask("ExpelNode", pb.ExpelNodeRequest(node=name, why=why))
    return CommandResult({"id": name}, lambda: [f"node {name}: expelled"])


@click.command()
@node_argument
@action(timeout_s=REKEY_S)
async def rekey(session: Session, name: str) -> CommandResult:
    """Make a node change its WireGuard key.

    The command returns when the node uses the new key. Open connections continue.

    Exit code 1 means that the node did not change its key, usually because it does not report to the load balancer that
    you asked.
    """
    answer = await session.ask("RenewKey", pb.RenewKeyRequest(node=name))
    return CommandResult({"id": name, "key": answer.key}, lambda: [f"node {name}: has the new key {answer.key}"])
