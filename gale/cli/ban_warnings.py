"""Finds out whether a ban of clients would hit the cluster itself, and how to take that ban back."""

import asyncio
import os
import tempfile
from collections.abc import Sequence

from gale.cli.command import Session
from gale.cli.confirm import command_line
from gale.core.hosts import Host, ban_warnings
from gale.errors import UnknownCallError
from gale.rpc.host_messages import host_from
from gale.rpc.v1 import api_pb2 as pb

WARNINGS_MAX = 30
WORDS_MAX = 20  # networks that the command for undoing names itself


async def self_ban_warnings(session: Session, networks: Sequence[str]) -> list[str]:
    """Return a warning for each of the networks that holds load balancers or nodes."""
    status, hosts = await asyncio.gather(session.cluster_status(), _hosts(session))
    machines = {node[key]: f"node {node['id']}" for node in status["nodes"] for key in ("address", "address6")}
    machines |= {lb["address"].rpartition(":")[0]: f"load balancer {lb['address']}" for lb in status["load_balancers"]}
    lines = list(ban_warnings(networks, hosts, {address: owner for address, owner in machines.items() if address}))
    more = len(lines) - WARNINGS_MAX
    return [*lines[:WARNINGS_MAX], *([f"and {more} more warnings"] if more > 0 else [])]


async def _hosts(session: Session) -> list[Host]:
    try:
        return list(map(host_from, (await session.ask("GetHosts", pb.GetHostsRequest())).load_balancers))
    except UnknownCallError:  # Version 0.4 does not describe its machines, but the status has their private addresses.
        return []


async def unban_command(session: Session, networks: Sequence[str], owner: str) -> str:
    """Return the command that lifts the bans which are about to be added, and none that exists already."""
    bans = (await session.ask("GetClientBans", pb.GetClientBansRequest())).bans
    banned = {each.network for each in bans if owner in ("", each.owner)}
    words = [each for each in networks if each not in banned]
    if len(words) > WORDS_MAX:
        words = ["--file", _saved(words)]
    return command_line("client", "unban", *words, *(("--owner", owner) if owner else ())) if words else ""


def _saved(networks: Sequence[str]) -> str:
    """Write the networks into a temporary file, and return its path. The operator's list may have older bans."""
    descriptor, path = tempfile.mkstemp(prefix="gale-unban-", suffix=".txt")
    with os.fdopen(descriptor, "w") as file:
        file.writelines(f"{each}\n" for each in networks)
    return path
