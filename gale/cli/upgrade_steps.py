"""Names the upgrade steps of the changelog that concern this load balancer, for gale-lb --check.

The steps about firewalls, the service `default` and local guests are among the findings of gale/lb/machine/.
"""

import asyncio
import re
from collections.abc import Iterator
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException

from gale.cli.reload_preview import PREVIEW_S, local_server
from gale.codec.backup import unpack_backup
from gale.config import LbConfig
from gale.core.state.cluster_state import MemberState
from gale.core.steps import at_once
from gale.errors import GaleError
from gale.lb.cluster.peer_file import awaits_upgrade
from gale.rpc.client import ask
from gale.rpc.v1 import api_pb2 as pb

_REUSED = re.compile(r'^gale_service_ports_reused_total\{service="([^"]+)"\} [1-9]', re.MULTILINE)


def upgrade_steps(config: LbConfig) -> Iterator[str]:
    """Yield a line for each step, until this version has run on the state directory."""
    if awaits_upgrade(config.state_directory):
        yield from (*_access_steps(config), *_state_steps(config), *_udp_steps(config))


def _access_steps(config: LbConfig) -> Iterator[str]:
    if config.tls and not config.tls.optional:
        return
    yield (
        "after the upgrade, callers and visitors without a certificate can change nothing and see no client's address,"
        " except root and the group gale here: for scripts on other machines, follow docs/CLUSTERS.md#turning-tls-on"
    )
    if len(config.quorum) > 1 and not config.tls:
        yield (
            "after the upgrade, the load balancers remember each other's keys: if you reinstall one, run gale-ctl"
            " cluster admit ADDRESS on another"
        )
    with suppress(OSError):
        was_open = (config.state_directory / "installation").read_bytes() == b"1 upgraded\n"
        if was_open and "trust_local_users" not in config.own_tables.get("api", {}):
            yield "after the upgrade, not every local user may give commands: add your operators to the group gale"


def _state_steps(config: LbConfig) -> Iterator[str]:
    """Ask the running gale-lb for a backup, because nothing else shows whether the cluster has revoked a key."""
    try:
        backup = asyncio.run(ask(local_server(config), "GetBackup", pb.GetBackupRequest(local=True), PREVIEW_S))
        state = at_once(unpack_backup(backup.data)).state
    except (GaleError, ValueError):
        return
    if any(not node.info.agentless for node in state.nodes.values()) and not config.wireguard:
        yield "after the upgrade, an agent needs gale-ctl node admit NODE to use a removed name, or another machine's"
    if config.serves_nodes and not config.tls and config.private_interface == config.public_interface:
        yield "after the upgrade, new agents need gale-ctl node admit NODE, because clients use their interface"
    if config.managed:
        yield "after the upgrade, a token admits only one load balancer: create one for each"
    elif config.tls and len(config.quorum) > 1:
        yield "after the upgrade, a load balancer that leaves the list needs a new certificate to return"
    if config.tls and config.tls.ca_key and state.revoked:
        yield (
            "this cluster has removed a load balancer, so after the upgrade it refuses people's certificates until you"
            " record each with gale-ctl tls admit FILE"
        )
    for service in state.shared.services:
        if not service.on_failure and any(map(_may_choose_writer, state.members_of(service))):
            yield (
                f"after the upgrade, a server that fails the check of service {service.name} keeps its connections:"
                ' if that check chooses the only writer of a database, set on_failure = "reset" first'
            )


def _may_choose_writer(member: MemberState) -> bool:
    """Return whether a member's check asks another program than the server, for something that gale does not know."""
    check = member.check
    return bool(check and (check.http or check.command) and check.probed_port != member.port and not check.selects_role)


def _udp_steps(config: LbConfig) -> Iterator[str]:
    """Name the services whose ports the running gale-lb has reused, which only its metrics show."""
    try:
        with closing(HTTPConnection("127.0.0.1", config.file.web.port, timeout=3)) as connection:
            connection.request("GET", "/metrics")
            metrics = connection.getresponse().read().decode(errors="replace")
    except (OSError, HTTPException):
        return
    for name in _REUSED.findall(metrics):
        yield (
            f"after the upgrade, service {name} may refuse new UDP flows where it has so far reused their ports:"
            " give it a short idle_timeout or more servers (docs/reference/limits.md#new-udp-flows)"
        )
