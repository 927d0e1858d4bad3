"""Decides which instance of gale-kubernetes writes.

The instance beside the Raft leader writes whenever it can, and shows that by renewing a Lease in the cluster. If the
renewals stop, another instance takes the Lease and stands in until the leader's instance takes it back. Two writers at
once do no harm, because gale-lb and the API server both refuse a change that is based on an outdated version.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from hashlib import sha256

from gale.core.conditions import Condition, Severity
from gale.errors import RefusedError
from gale.kubernetes.api_server import ForbiddenError, KubeApi
from gale.kubernetes.config import KubernetesConfig
from gale.runtime.conditions import ConditionTracker

RENEW_S = 2.0
EXPIRY_S = 10
# These are two of the roles. The role of the leader's instance is the Raft term, which is positive.
STANDING_BY = 0
STANDING_IN = -1
LEASE_REFUSED = Condition("lease refused", severity=Severity.NOTICE)


class WriterElection:
    """The WriterElection tracks this instance's role, and renews or watches the Lease.

    `may_take_over` is passed whether the Lease exists. It returns whether the leader's instance is new enough to renew
    the Lease, because otherwise missing renewals prove nothing.
    """

    def __init__(self, config: KubernetesConfig, may_take_over: Callable[[bool], Awaitable[bool]]) -> None:
        self._name = f"gale-{sha256(f'{config.name} {config.load_balancer_class}'.encode()).hexdigest()[:12]}"
        self._may_take_over = may_take_over
        self._conditions = ConditionTracker()
        self._me = ""
        self._term = 0  # This is the Raft term while the local gale-lb leads, and otherwise 0.
        self._quorum = False
        self._stands_in = False
        self._version: str | None = None  # This is the Lease's version. It is empty if there is no Lease.
        self._leader = ""
        self._since_s = 0.0  # The Raft leader or the Lease's version last changed at this time.

    def role(self, me: str, leader: str, term: int, quorum: bool) -> int:
        """Record the status of the local gale-lb, and return this instance's role."""
        if leader != self._leader:  # The new leader's instance needs time to start writing.
            self._leader = leader
            self._since_s = time.monotonic()
        self._me = me
        self._quorum = quorum
        self._term = term if quorum and leader == me else 0
        self._stands_in = self._stands_in and quorum and not self._term
        return self._term or (STANDING_IN if self._stands_in else STANDING_BY)

    def resign(self) -> None:
        """Give up the Lease after losing the API server or gale-lb, because it is then unknown who renews it."""
        self._stands_in, self._version = False, None

    async def run(self, api: KubeApi) -> None:
        """Renew or watch the Lease until cancelled. Without the right to do so, only the leader's instance writes."""
        while True:
            await asyncio.sleep(RENEW_S)
            try:
                if api.watches_are_stable:
                    await self._step(api)
            except RefusedError as error:
                self.resign()
                message = f"{error}; until then, no other instance can stand in for the leader's"
                self._conditions.report(LEASE_REFUSED.because(message))
                if isinstance(error, ForbiddenError):  # This is tried again after the next list.
                    return

    async def _step(self, api: KubeApi) -> None:
        """Renew the Lease if this instance writes, or take it over if nobody has renewed it for EXPIRY_S."""
        if not self._stands_in:
            version = await api.lease_version(self._name)
            if version != self._version:
                self._version, self._since_s = version, time.monotonic()
        if not self._term and not self._stands_in:
            if not self._quorum or time.monotonic() - self._since_s < EXPIRY_S:
                return
            if not await self._may_take_over(bool(self._version)):
                self._since_s = time.monotonic()
                return
        renewed = await api.write_lease(self._name, self._version or "", self._me, EXPIRY_S)
        self._stands_in = bool(renewed) and not self._term
        self._version = renewed
        self._since_s = time.monotonic()
