"""Runs the main loop of gale-kubernetes. Every instance follows the cluster, and one writes (election.py)."""

import asyncio
import random
import time
from collections.abc import Mapping, Sequence
from contextlib import aclosing, suppress

import structlog

from gale.core.conditions import Condition, Severity
from gale.errors import GaleError
from gale.kubernetes.addresses import foreign_annotations
from gale.kubernetes.api_server import KINDS, BusyError, KubeApi
from gale.kubernetes.config import KubernetesConfig
from gale.kubernetes.election import STANDING_BY, STANDING_IN, WriterElection
from gale.kubernetes.owner import ConfigOwner, StaleRevisionError
from gale.kubernetes.translate import ServiceLedger
from gale.kubernetes.writer import ClusterWriter
from gale.rpc.client import OperatorLink
from gale.rpc.v1 import api_pb2 as pb
from gale.runtime.conditions import ConditionTracker
from gale.web.kubernetes_site import KubernetesSite

log = structlog.get_logger()

RELIST_S = 60.0  # Listing again also rereads the kubeconfig, and retries what gale-lb has refused.
RETRY_S = 5.0  # A refused status or Event is retried after this time.
POLL_S = 1.0
GATHER_S = 0.1  # Changes come in bursts, so wait this long for more.
STEADY_S = 5.0  # After this time, a server counts as working.
FIRST_PAUSE_S = 1.0
LONGEST_PAUSE_S = 8.0
RETRY_AFTER_MAX_S = 300.0
NOT_SYNCED = Condition("not synced", severity=Severity.ERROR)
ROLES = {
    STANDING_BY: "another instance writes: standing by",
    STANDING_IN: "the leader's instance is unavailable: writing",
}


class KubernetesLoop:
    """The KubernetesLoop connects to an API server, follows the cluster, and starts over after every error."""

    def __init__(self, config: KubernetesConfig, link: OperatorLink, site: KubernetesSite) -> None:
        self._config = config
        self._link = link
        self._site = site
        self._ledger = ServiceLedger()
        self._changed = asyncio.Event()
        self._owner = ConfigOwner(config, link, self._ledger)
        self._election = WriterElection(config, self._owner.all_writers_use_lease)
        self._servers = ServerRotation(config.servers or ("",))
        self._writer: ClusterWriter | None = None
        # For each Service's UID, these are its annotations for other load balancers.
        self._annotations: Mapping[str, object] = {}
        self._conditions = ConditionTracker()

    async def run(self) -> None:
        """Follow the cluster until cancelled. No error removes a service, as only complete lists are translated."""
        while True:
            pause_s = POLL_S
            role = None
            try:
                role = await self._role()
                # In Python 3.11.2, a task whose TaskGroup has failed stays marked as cancelled, and its next timeout
                # would end it. So each attempt gets a task of its own.
                await asyncio.create_task(self._connect_and_follow(role))
                pause_s = 0
            except* GaleError as errors:
                error: Exception = errors
                while isinstance(error, ExceptionGroup):
                    error = error.exceptions[0]
                self._report(str(error))
                self._election.resign()
                self._site.active = False
                if role is not None:
                    retry_after_s = error.retry_after_s if isinstance(error, BusyError) else 0
                    pause_s = self._servers.failed(time.monotonic(), retry_after_s)
            if (task := asyncio.current_task()) and task.cancelling():
                # The attempt failed at the moment of the cancellation, and has swallowed it.
                raise asyncio.CancelledError
            await asyncio.sleep(pause_s)

    async def _connect_and_follow(self, role: int) -> None:
        async with aclosing(await KubeApi.open(self._config.kubeconfig, self._servers.server)) as api:
            await self._follow(api, role)

    async def _role(self) -> int:
        """Ask the local gale-lb for its status, and return this instance's role."""
        try:
            status = await self._link.ask("GetLocalStatus", pb.GetLocalStatusRequest(), 10)
        except GaleError:
            self._stop_writing()  # gale-lb may come back with another log.
            raise
        return self._election.role(status.address, status.leader, status.term, status.quorum)

    def _stop_writing(self) -> None:
        self._writer = None
        self._site.active = False
        self._site.services = {}
        self._owner.revision = 0

    async def _follow(self, api: KubeApi, role: int) -> None:
        """List all objects and then watch them, until the role changes or it is time to list again.

        A new writer always lists first, because its predecessor may have seen newer objects.
        """
        if bool(role) != bool(self._writer):
            log.info(ROLES.get(role, "gale-lb leads: writing"))
            self._stop_writing()
        if role and not self._writer:
            self._writer = ClusterWriter(self._config, self._link, self._owner, self._ledger, self._changed.set)
        await api.list_all()
        writer = self._writer
        began_s = time.monotonic()
        self._site.active = bool(role)
        just_listed = True
        self._changed.set()
        async with asyncio.TaskGroup() as group:
            work = [api.watch(kind, self._changed.set) for kind in KINDS]
            work += [api.heartbeat(), self._election.run(api)]
            if writer:
                work.append(writer.observe(api))
            tasks = [group.create_task(coroutine) for coroutine in work]
            while await self._role() == role:
                reread = writer is not None and await self._owner.refresh()
                if reread and self._owner.other_instance_wrote and not just_listed:
                    break  # The other instance may have seen objects that these watches have missed.
                just_listed = False
                if reread or (writer and writer.waits) or self._changed.is_set():
                    self._changed.clear()
                    self._remember(api)
                    if writer:
                        with suppress(StaleRevisionError):  # The next round reads the log again.
                            self._site.services = await writer.write(api)
                age_s = time.monotonic() - began_s
                if age_s > POLL_S and api.watches_are_stable:
                    self._report(writer.problem if writer else "")
                if age_s > STEADY_S and api.watches_are_stable:
                    self._servers.worked()
                has_refusals = writer and writer.unwritten
                relist_after_s = RETRY_S if has_refusals else min(RELIST_S, max(RETRY_S, api.valid_s))
                if age_s > relist_after_s:
                    break
                with suppress(TimeoutError):
                    async with asyncio.timeout(POLL_S):
                        await self._changed.wait()
                await asyncio.sleep(GATHER_S if writer else POLL_S)
            for task in tasks:
                task.cancel()

    def _remember(self, api: KubeApi) -> None:
        """Record when addresses were last used and which annotations were edited, in case this instance writes."""
        services, ledger = api.objects.services.values(), self._ledger
        used = (address for service in services for address in service.addresses)
        ledger.last_used.update(dict.fromkeys(used, time.monotonic()))
        before = self._annotations
        now = {service.metadata.uid: foreign_annotations(service) for service in services}
        ledger.edited = {uid for uid in now if uid in ledger.edited or before.get(uid, now[uid]) != now[uid]}
        self._annotations = now

    def _report(self, problem: str) -> None:
        """Show the latest problem in /readyz, or pass an empty string when everything works.

        Each problem stays in the tracker until then, so that servers which fail in turn are logged only once each.
        """
        if problem:
            self._conditions.report(NOT_SYNCED.because(problem, subject=problem))
        elif self._site.problem:
            self._conditions.report_all(NOT_SYNCED, ())
            log.info("following the cluster")
        self._site.problem = problem


class ServerRotation:
    """The ServerRotation chooses the API server to ask next.

    Each server has its own exponential back-off, so a failed one does not delay the others.
    """

    def __init__(self, servers: Sequence[str]) -> None:
        self._due_s = dict.fromkeys(servers, 0.0)
        self._pause_s = dict.fromkeys(servers, FIRST_PAUSE_S)
        self.server = servers[0]

    def worked(self) -> None:
        self._pause_s[self.server] = FIRST_PAUSE_S

    def failed(self, now_s: float, retry_after_s: float = 0) -> float:
        """Move on to the server that is due first, and return how long to wait before asking it."""
        pause_s = self._pause_s[self.server]
        self._pause_s[self.server] = min(2 * pause_s, LONGEST_PAUSE_S)
        self._due_s[self.server] = now_s + max(pause_s * random.uniform(1, 1.2), min(retry_after_s, RETRY_AFTER_MAX_S))
        self.server = min(self._due_s, key=self._due_s.__getitem__)
        return max(FIRST_PAUSE_S, self._due_s[self.server] - now_s)
