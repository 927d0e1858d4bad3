"""Sends a management call to every load balancer of the cluster, and collects the answers."""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, TypeVar

from gale.contracts import Operator
from gale.core.status.names import short_names, without_replaced
from gale.core.text.host_port import host_of
from gale.errors import DataplaneError, RemoteError
from gale.net.tls import Credentials
from gale.rpc.client import KeptChannels, Server, ask, fetch_local_status
from gale.rpc.patience import patiently
from gale.rpc.v1 import api_pb2 as pb

ASK_OTHERS_S = 0.5
ASK_DATAPLANE_S = 2.0
SILENT_WAIT_S, SILENT_FOR_S = 0.02, 10.0

T = TypeVar("T")


class Fanout:
    """Fanout lets one load balancer answer for the whole cluster, by repeating a call at all the others."""

    def __init__(
        self, operator: Operator, quorum: tuple[str, ...], api_port: int, credentials: Credentials | None = None
    ) -> None:
        self._configured = quorum
        # This is the client certificate for calls to the other load balancers.
        self.credentials = credentials
        self._channels = KeptChannels()
        self._operator = operator
        # This port is used for a load balancer that has not announced its API address yet.
        self._api_port = api_port
        # After a restart, only the others know the name of a load balancer that is down.
        self._names_from_others: dict[str, str] = {}

    @property
    def quorum(self) -> tuple[str, ...]:
        """Return the "IP:PORT" of every load balancer: from the log if that holds the list, or else from lb.toml."""
        return self._operator.state.roster.addresses or self._configured

    def host_names(self, own: Mapping[str, str]) -> dict[str, str]:
        """Add the host names that the others have reported to those that this load balancer has learned itself."""
        return without_replaced({**self._names_from_others, **own}, self.quorum)

    def names(self) -> dict[str, str]:
        """Return the names under which the status shows the load balancers, as far as this one knows them."""
        return short_names(self.host_names(self._operator.local_status().consensus.host_names))

    async def learn_names(self) -> None:
        """Ask the others for host names, if this load balancer has not heard from one of them since its start."""
        if set(self.quorum) - self.names().keys():
            await self.local_statuses()

    async def ask_all(
        self,
        method: str,
        request: Any,
        own: Callable[[str], Awaitable[T]],
        part: Callable[..., T],
        timeout_s: float = ASK_DATAPLANE_S,
        errors: dict[str, RemoteError] | None = None,
    ) -> list[T]:
        """Return each load balancer's part of a response, sorted by address.

        `own` builds this load balancer's part. The others get `request` with `here` set, which makes them answer only
        for themselves. For a load balancer that fails, `part` builds a part that has just its address and the error.
        The errors themselves are added to `errors`, by address.
        """
        me = self._operator.address

        async def own_part() -> T:
            try:
                return await patiently(lambda: own(me), timeout_s / 2)
            except DataplaneError as error:
                return part(address=me, error=str(error))

        if request.here:
            return [await own_part()]
        forwarded = type(request)()
        forwarded.CopyFrom(request)
        forwarded.here = True

        async def fetch(server: Server) -> Any:
            # Before a call with a long timeout, a short one finds out whether the load balancer is up.
            if timeout_s > ASK_DATAPLANE_S:
                await fetch_local_status(server, ASK_OTHERS_S)
            return await ask(server, method, forwarded, timeout_s)

        local, answers = await asyncio.gather(own_part(), self.ask_others(fetch))
        parts = {me: local}
        for address, answer in answers.items():
            if isinstance(answer, RemoteError):
                parts[address] = part(address=address, error=str(answer))
                if errors is not None:
                    errors[address] = answer
            else:
                parts.update((remote.address, remote) for remote in answer.load_balancers)
        return [parts[address] for address in sorted(parts)]

    async def local_statuses(self) -> dict[str, pb.LocalStatus | RemoteError]:
        """Return what each other load balancer reports about itself, or why it does not answer, by Raft address."""
        answers = await self.ask_others(lambda server: fetch_local_status(server, ASK_OTHERS_S))
        for answer in answers.values():
            if isinstance(answer, pb.LocalStatus):
                self._names_from_others |= {lb: name for lb in self.quorum if (name := answer.host_names.get(lb))}
        return answers

    async def ask_others(self, fetch: Callable[[Server], Awaitable[T]]) -> dict[str, T | RemoteError]:
        """Run `fetch` for every other load balancer. Return each one's response or error, by Raft address."""

        async def ask_one(address: str) -> T | RemoteError:
            load_balancer = self._operator.state.load_balancers.get(address)
            api = load_balancer.api if load_balancer else f"{host_of(address)}:{self._api_port}"
            try:
                return await fetch(Server(api, self.credentials, kept=self._channels))
            except RemoteError as error:
                return error

        others = [address for address in self.quorum if address != self._operator.address]
        return dict(zip(others, await asyncio.gather(*map(ask_one, others)), strict=True))


class HurriedFanout(Fanout):
    """A HurriedFanout waits only SILENT_WAIT_S for a load balancer whose last call failed within SILENT_FOR_S.

    The call continues in the background, so that one which answers again is waited for the next time.
    """

    def __init__(
        self, operator: Operator, quorum: tuple[str, ...], api_port: int, credentials: Credentials | None = None
    ) -> None:
        super().__init__(operator, quorum, api_port, credentials)
        self._failures: dict[str, tuple[float, str]] = {}  # the time and the reason, by the address of the API

    async def ask_others(self, fetch: Callable[[Server], Awaitable[T]]) -> dict[str, T | RemoteError]:
        async def call(server: Server) -> T | RemoteError:
            try:
                answer = await fetch(server)
            except RemoteError as error:
                self._failures[server.address] = time.monotonic(), str(error)
                return error
            self._failures.pop(server.address, None)
            return answer

        async def hurried(server: Server) -> T | RemoteError:
            failed_s, reason = self._failures.get(server.address, (-math.inf, ""))
            task = asyncio.create_task(call(server))
            await asyncio.wait([task], timeout=SILENT_WAIT_S if time.monotonic() < failed_s + SILENT_FOR_S else None)
            return task.result() if task.done() else RemoteError(reason)

        return await super().ask_others(hurried)
