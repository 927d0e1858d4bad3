"""Asks a running load balancer what a reload of a file would do, for gale-lb --check and gale-ctl config diff."""

import asyncio
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from gale.config import LbConfig
from gale.config.reading import read_text
from gale.core.status.names import with_names
from gale.core.text.listing import join_some
from gale.dataplane.host.interface_lock import is_interface_locked
from gale.errors import RemoteError
from gale.installed.manual import with_manual_paths
from gale.lb.cluster.identity import own_credentials
from gale.rpc.client import PIECE, Server, operator_link
from gale.rpc.to_dict import to_dict
from gale.rpc.v1 import api_pb2 as pb

PREVIEW_S = 30.0
LAGGING_ADVICE = (
    "a reload applies only what differs from the previous file: docs/SERVICES.md#editing-lbtoml-in-a-cluster"
)

Preview = Mapping[str, Any]
"""A Preview is a ReloadPreview message as a dictionary, or just an "error" that says why there is no preview."""


def preview_request(file: Path) -> Iterator[pb.PreviewReloadRequest]:
    """Return the messages of one call of PreviewReload. Raises ConfigError."""
    text = read_text(file)
    return (pb.PreviewReloadRequest(text=text[start : start + PIECE]) for start in range(0, len(text), PIECE))


def local_server(config: LbConfig) -> Server:
    if config.api_socket is None:
        return Server(f"127.0.0.1:{config.api_port}", own_credentials(config, None))
    return Server(f"unix:{config.api_socket}")


def preview_here(file: Path, config: LbConfig) -> Preview | None:
    """Ask the gale-lb that runs on the file's public interface. Returns None if none runs there."""
    if not is_interface_locked(config.public_interface):
        return None
    server = local_server(config)

    async def ask() -> Preview:
        async with operator_link(server) as link:
            return to_dict(await link.ask("PreviewReload", preview_request(file), PREVIEW_S))

    try:
        return asyncio.run(ask())
    except RemoteError as error:
        return {"error": str(error)}


def preview_lines(preview: Preview, names: Mapping[str, str] | None = None) -> Iterator[str]:
    """Describe a preview for people."""
    if error := preview.get("error"):
        yield f"what a reload would change is unknown: {error}"
        return
    action = f"a reload at {with_names(preview['address'], names or {})}"
    if preview["needs_restart"]:
        yield f"{action} is not enough: only a restart changes {', '.join(preview['needs_restart'])}"
        action = "a restart"
    if preview["refusal"]:
        yield f"{action} would not apply the file: {preview['refusal']}"
    elif preview["changes"]:
        yield f"{action} would change the cluster's configuration:"
        yield from (f"  {line}" for line in preview["changes"])
    else:
        yield f"{action} would change nothing in the cluster's configuration"
    if preview["lagging"]:
        yield f"the file lags behind the cluster, which keeps its own version of {join_some(preview['lagging'])}"
        yield with_manual_paths(LAGGING_ADVICE)
