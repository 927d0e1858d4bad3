"""gale-ctl wireguard, and the commands for nodes in gale's WireGuard network."""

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
from gale.cli.subcommands.node import node_action
from gale.config import NodeConfig, load_node
from gale.config.wireguard import KEY_FILE, WireGuardLoadBalancer, invitation
from gale.errors import ConfigError
from gale.net.wireguard_keys import make_key, new_private_key, public_key
from gale.node.wireguard import NodeWireGuard
from gale.rpc.management.wireguard import peer_messages
from gale.rpc.to_dict import parts_to_dicts, to_dict
from gale.rpc.v1 import api_pb2 as pb

STATE_DIRECTORY = Path("/var/lib/gale")
REKEY_S = 15.0
DEAD_AFTER_S = 180
"""WireGuard stops using a key then."""


@click.group()
def wireguard() -> None:
    """Show the tunnels of gale's WireGuard network, and make keys."""


@wireguard.command()
@click.option(
    "--file",
    type=click.Path(path_type=Path),
    default=STATE_DIRECTORY / KEY_FILE,
    show_default=True,
    help="File of the private key.",
)
@debug_option
@one_line_errors("gale-ctl")
def key(file: Path, debug: bool) -> None:
    """Print this load balancer's public key. Make the private one if there is none."""
    click.echo(public_key(make_key(file)))


@wireguard.command()
@click.option("--config", type=click.Path(path_type=Path), help="Show the tunnels of the node that has this node.toml.")
@query()
async def status(session: Session, config: Path | None) -> CommandResult:
    """Show every load balancer's tunnels: where the peer is, its last handshake, and the traffic.

    The exit code 1 means that a tunnel had no handshake for three minutes: no packets pass."""
    if config:
        parts = [to_dict(_node_peers(load_node(config)))]
    else:
        parts = parts_to_dicts(await session.ask("GetWireGuardPeers", pb.GetWireGuardPeersRequest()))
        require_answer(parts)
    failed = any(part["error"] or not all(map(_is_alive, part["peers"])) for part in parts)
    return CommandResult(parts, lambda: [_peer_table(parts), *error_lines(parts)], failed)


def _node_peers(config: NodeConfig) -> pb.WireGuardPeers:
    if config.mesh is None:
        raise ConfigError(f"node {config.name} is not in a WireGuard network of gale: it has no [wireguard]")
    names = {member.key: member.ip for member in config.mesh.members}
    return pb.WireGuardPeers(
        address=config.name, peers=peer_messages(names, NodeWireGuard(config.mesh).read_peers(), time.time())
    )


def _is_alive(peer: Mapping[str, Any]) -> bool:
    return peer["handshake_age_s"] is not None and peer["handshake_age_s"] < DEAD_AFTER_S


def _peer_table(parts: Iterable[Mapping[str, Any]]) -> Table:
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
@node_action
async def invite(session: Session, name: str, why: str) -> CommandResult:
    """Let a machine join gale's WireGuard network as a node.

    Prints the whole node.toml. Run there: gale-node --config FILE. The file is worthless for others as soon as the node
    has joined."""
    private_key = new_private_key()
    request = pb.InviteNodeRequest(node=name, key=public_key(private_key), why=why)
    answer = await session.ask("InviteNode", request)
    members = [(WireGuardLoadBalancer(each.ip, each.endpoint, each.key), each.port) for each in answer.load_balancers]
    address = f"{answer.address}/{answer.prefix_length}"
    text = invitation(name, address, private_key, members)
    return CommandResult({"id": name, "address": address, "key": private_key, "config": text}, text.splitlines)


@click.command()
@node_action
async def expel(session: Session, name: str, why: str) -> CommandResult:
    """Remove a node from gale's WireGuard network. Its key becomes worthless, and its connections end."""
    await session.ask("ExpelNode", pb.ExpelNodeRequest(node=name, why=why))
    return CommandResult({"id": name}, lambda: [f"node {name}: expelled"])


@click.command()
@node_argument
@action(timeout_s=REKEY_S)
async def rekey(session: Session, name: str) -> CommandResult:
    """Make a node change its WireGuard key. Its connections go on."""
    answer = await session.ask("RenewKey", pb.RenewKeyRequest(node=name))
    return CommandResult({"id": name, "key": answer.key}, lambda: [f"node {name}: has the new key {answer.key}"])
