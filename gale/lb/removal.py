"""Finds out that this load balancer was removed from its cluster, and remembers that across restarts.

The others stop sending it the log at the moment of the removal, and it may have been down then. So while it has no
quorum, it calls their APIs, which say why they refuse its certificate.
"""

import asyncio
from contextlib import suppress
from pathlib import Path

from gale.core.readiness import REMOVED
from gale.errors import RemoteError
from gale.files import read_bounded, write_durably
from gale.lb.controller import Controller
from gale.net.tls import REVOKED, Credentials
from gale.rpc.client import Server, fetch_local_status

RECORD = "removed"
"""This file in the state directory has the identifier of the revoked key, and means nothing for any other key."""
POLL_S = 0.5
ASK_S = 2.0


async def watch_for_removal(controller: Controller, credentials: Credentials, directory: Path, api_port: int) -> None:
    """Report the condition REMOVED once this load balancer's key is revoked. Run until cancelled."""
    record, key = directory / RECORD, credentials.who.key.encode()
    removed = False
    with suppress(OSError):
        removed = read_bounded(record) == key
    while not removed:
        await asyncio.sleep(POLL_S)
        removed = credentials.who.key in controller.state.revoked or await _refused(controller, credentials, api_port)
    controller.conditions.report(
        REMOVED.because(
            "this load balancer was removed from the cluster, so it takes no floating address and follows no changes",
            "stop gale-lb and run gale-lb --detach, or add it again with gale-ctl cluster join",
        )
    )
    with suppress(OSError):  # Without the record, the next start asks the others again.
        write_durably(record, key)
    await asyncio.Event().wait()


async def _refused(controller: Controller, credentials: Credentials, api_port: int) -> bool:
    """Return whether there is no quorum, and another load balancer says that this one's certificate is revoked."""
    if controller.consensus.status().quorum:
        return False
    state = controller.state

    async def refuses(address: str) -> bool:
        known = state.load_balancers.get(address)
        api = known.api if known else f"{address.rpartition(':')[0]}:{api_port}"
        try:
            await fetch_local_status(Server(api, credentials), ASK_S)
        except RemoteError as error:
            return REVOKED in str(error)
        return False

    others = {*state.roster.addresses, *controller.me.members} - {controller.address}
    return any(await asyncio.gather(*map(refuses, others)))
