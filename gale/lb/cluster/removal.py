"""Finds out that this load balancer was removed from its cluster, and remembers that across restarts.

The others stop sending it the log at the moment of the removal, and it may have been down then. So while it has no
quorum, it calls their APIs, which say why they refuse its certificate.
"""

import asyncio
from contextlib import suppress
from pathlib import Path

from gale.core.machine.readiness import REMOVED
from gale.core.text.host_port import host_of
from gale.errors import ErrorKind, RemoteError
from gale.lb.loop.feature import Feature
from gale.lb.loop.local import LocalLoadBalancer
from gale.net.tls import Credentials
from gale.rpc.client import Server, fetch_local_status
from gale.runtime.conditions import ConditionTracker
from gale.runtime.files import read_bounded, write_durably
from gale.runtime.runner import Run, on_disk

RECORD = "removed"
"""This file in the state directory has the identifier of the revoked key, and means nothing for any other key."""
FORMAT = 1  # The file is one line with this number and the identifier. Version 0.5 wrote only the identifier.
POLL_MS = 500
QUERY_TIMEOUT_S = 2.0


class RemovalMonitor(Feature):
    """The RemovalMonitor reports the condition REMOVED once this load balancer's key is revoked."""

    name = "removal check"

    def __init__(
        self,
        lb: LocalLoadBalancer,
        loop_conditions: ConditionTracker,
        credentials: Credentials,
        directory: Path,
        api_port: int,
    ) -> None:
        super().__init__(lb.clock)
        self._lb = lb
        self._loop_conditions = loop_conditions
        self._credentials = credentials
        self._directory = directory
        self._api_port = api_port
        self.add_job(self._check, POLL_MS, early=True)
        if is_recorded(directory, credentials.who.key):
            self._report_removal()

    def _check(self) -> Run:
        if self._loop_conditions.text_of(REMOVED):
            return None
        if self._credentials.who.key in self._state.revoked:
            return self._record_removal()
        return None if self._lb.consensus.status().quorum else self._query_peers()

    async def _query_peers(self) -> None:
        if await _is_refused_as_revoked(self._lb, self._credentials, self._api_port):
            await self._record_removal()

    def _report_removal(self) -> None:
        self._loop_conditions.report(
            REMOVED.because(
                "this load balancer was removed from the cluster, so it takes no floating address and follows no"
                " changes",
                "run gale-ctl cluster reset here; after that, it can join again with a new token",
            )
        )

    async def _record_removal(self) -> None:
        self._report_removal()
        with suppress(OSError):  # Without the record, the next start asks the others again.
            await on_disk(write_durably, self._directory / RECORD, _record_of(self._credentials.who.key))


def is_recorded(directory: Path, key: str) -> bool:
    """Return whether the state directory records that this key is revoked. A file that is unusable does not."""
    try:
        return read_bounded(directory / RECORD) in (_record_of(key), key.encode())
    except OSError:
        return False


def _record_of(key: str) -> bytes:
    return f"{FORMAT} {key}\n".encode()


async def _is_refused_as_revoked(lb: LocalLoadBalancer, credentials: Credentials, api_port: int) -> bool:
    """Return whether another load balancer says that this one's certificate is revoked."""
    status, state = lb.consensus.status(), lb.state

    async def refuses(address: str) -> bool:
        known = state.load_balancers.get(address)
        api = known.api if known else f"{host_of(address)}:{api_port}"
        try:
            await fetch_local_status(Server(api, credentials), QUERY_TIMEOUT_S)
        except RemoteError as error:
            return error.kind is ErrorKind.REVOKED
        return False

    others = {*state.roster.addresses, *lb.me.members, *status.ignored} - {lb.address}
    return any(await asyncio.gather(*map(refuses, others)))
