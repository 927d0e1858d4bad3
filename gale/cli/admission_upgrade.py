"""Tells `gale-lb --check` what the rules for admission will change, while a version before 0.10 is running."""

import asyncio
from collections.abc import Iterator

from gale.cli.reload_preview import PREVIEW_S, local_server
from gale.codec.backup import unpack_backup
from gale.config import LbConfig
from gale.core.steps import at_once
from gale.core.versions import ADMISSIONS_SINCE, parse_version
from gale.errors import GaleError
from gale.rpc.client import ask, fetch_local_status
from gale.rpc.v1 import api_pb2 as pb


def admission_warnings(config: LbConfig) -> Iterator[str]:
    """Yield a line for each change that concerns this cluster. Only a backup shows whether it has revoked a key."""
    try:
        server = local_server(config)
        if parse_version(asyncio.run(fetch_local_status(server, PREVIEW_S)).version) >= ADMISSIONS_SINCE:
            return
        backup = asyncio.run(ask(server, "GetBackup", pb.GetBackupRequest(local=True), PREVIEW_S))
        state = at_once(unpack_backup(backup.data)).state
    except (GaleError, ValueError):
        return
    if any(not node.info.agentless for node in state.nodes.values()) and not config.wireguard:
        yield "after the upgrade, an agent needs gale-ctl node admit to use a removed name, or another machine's"
    if config.serves_nodes and not config.tls and config.private_interface == config.public_interface:
        yield "after the upgrade, new agents wait for gale-ctl node admit, because clients use the private interface"
    if config.managed:
        yield "after the upgrade, a token admits only one load balancer: create one for each"
    elif config.tls and len(config.quorum) > 1:
        yield "after the upgrade, a load balancer that leaves the list needs a new certificate to return"
    if config.tls and config.tls.ca_key and state.revoked:
        yield (
            "this cluster has removed a load balancer, so after the upgrade it refuses people's certificates until you"
            " record each with gale-ctl tls admit FILE"
        )
