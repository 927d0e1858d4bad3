"""The loop of gale-kubernetes. Every instance follows the cluster, and the one beside gale's leader writes."""

import asyncio
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import aclosing, suppress
from datetime import UTC, datetime
from itertools import cycle

import structlog

from gale.errors import GaleError, RefusedError
from gale.kubernetes.api_server import KINDS, KubeApi
from gale.kubernetes.config import KubernetesConfig
from gale.kubernetes.objects import KubeService
from gale.kubernetes.owner import ConfigOwner, StaleRevisionError
from gale.kubernetes.translate import SERVED, ServiceLedger, Translation, new_status, translate
from gale.rpc.client import OperatorLink
from gale.rpc.v1 import api_pb2 as pb
from gale.web.kubernetes_site import KubernetesSite

log = structlog.get_logger()

RELIST_S = 60.0  # also reads the kubeconfig again, and repeats what gale-lb has refused
RETRY_S = 5.0  # after a refused status or Event
WRITERS = 8  # of statuses and Events, each of which waits for etcd's disk
POLL_S = 1.0
GATHER_S = 0.1  # changes come in bursts


class KubernetesLoop:
    def __init__(self, config: KubernetesConfig, link: OperatorLink, site: KubernetesSite) -> None:
        self._config, self._link, self._site = config, link, site
        self._ledger = ServiceLedger()
        self._owner = ConfigOwner(config, link, self._ledger)
        self._refused_as: Mapping[str, object] = {}  # by stem: what the Service asked for when gale-lb refused it
        self._written = set[str]()  # versions of Services whose status was sent
        self._unwritten = ""  # why a status or an Event was refused
        self._told = set[str]()  # problems that were logged since all was well

    async def run(self) -> None:
        """Until cancelled. No error removes anything: only complete lists are translated."""
        for server in cycle(self._config.servers or ("",)):
            try:
                while True:
                    async with aclosing(KubeApi(self._config.kubeconfig, server)) as api:
                        await self._follow(api)
            except* GaleError as errors:
                error: Exception = errors
                while isinstance(error, ExceptionGroup):
                    error = error.exceptions[0]
                self._report(str(error))
            await asyncio.sleep(POLL_S)

    async def _term_as_leader(self) -> int:
        """0 if the local gale-lb does not lead."""
        try:
            status = await self._link.ask("GetLocalStatus", pb.GetLocalStatusRequest(), 10)
        except GaleError:
            self._site.active, self._site.services, self._owner.revision = (
                False,
                {},
                0,
            )  # it may come back with another log
            raise
        return int(status.term) if status.quorum and status.leader == status.address else 0

    async def _follow(self, api: KubeApi) -> None:
        """List, then watch. A new leader lists again, because its predecessor may have seen newer objects."""
        term = await self._term_as_leader()
        if bool(term) != self._site.active:
            log.info("gale-lb leads: writing" if term else "gale-lb does not lead: standing by")
            self._site.active, self._site.services, self._owner.revision = bool(term), {}, 0
        await api.list_all()
        self._ledger.refused, self._written, self._unwritten = {}, set(), ""
        changed, began_s = asyncio.Event(), time.monotonic()
        changed.set()
        async with asyncio.TaskGroup() as group:
            watches = [group.create_task(api.watch(kind, changed.set)) for kind in KINDS]
            watches.append(group.create_task(api.heartbeat()))
            while await self._term_as_leader() == term:
                if (term and await self._owner.refresh()) or changed.is_set():
                    changed.clear()
                    used = (address for service in api.objects.services.values() for address in service.addresses)
                    self._ledger.last_used.update(dict.fromkeys(used, time.monotonic()))
                    with suppress(StaleRevisionError):  # the next round reads the log
                        if term:
                            await self._publish(api, await self._commit(api))
                if (age_s := time.monotonic() - began_s) > POLL_S:  # the watches were not refused
                    self._report(self._unwritten)
                if age_s > (RETRY_S if self._unwritten else RELIST_S):
                    break
                with suppress(TimeoutError):
                    async with asyncio.timeout(POLL_S):
                        await changed.wait()
                await asyncio.sleep(GATHER_S if term else POLL_S)
            for watch in watches:
                watch.cancel()

    async def _commit(self, api: KubeApi) -> dict[str, Translation]:
        """Returns what gale's log has in the end."""
        known, objects = self._ledger, api.objects.snapshot()
        addresses6 = {node.address(4): node.address(6) for node in objects.nodes.values()}
        while True:  # a commit can free a port or an address for another Service
            found, before = translate(self._config, objects, known), (known.logged, {*known.refused})
            asked = {name: (each.service.spec, each.service.metadata.annotations) for name, each in found.items()}
            refused = await self._owner.commit({name: each.tables for name, each in found.items()}, addresses6)
            for name in refused:  # the address may be the cause, so the next Service gets another one
                known.last_used.update(dict.fromkeys(found[name].addresses, time.monotonic()))
            unedited = {name: why for name, why in known.refused.items() if asked.get(name) == self._refused_as[name]}
            known.refused, self._refused_as = refused | unedited, asked
            if before == (known.logged, {*known.refused}):
                self._site.services = Counter(each.reason for each in found.values())
                return {each.service.path: each for each in found.values()}

    async def _publish(self, api: KubeApi, found: dict[str, Translation]) -> None:
        services = iter((api.objects.services | {path: each.service for path, each in found.items()}).values())
        async with asyncio.TaskGroup() as group:
            for _ in range(WRITERS):
                group.create_task(self._write(api, services, found))

    async def _write(self, api: KubeApi, services: Iterator[KubeService], found: dict[str, Translation]) -> None:
        now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        for service in services:
            version, each = service.metadata.resource_version, found.get(service.path)
            if version in self._written or not (status := new_status(self._config, service, each, now)):
                continue
            self._written.add(version)
            try:
                if await api.write_status(service, status) and each:
                    kind, tell = ("Normal", log.info) if each.reason == SERVED else ("Warning", log.warning)
                    tell(each.message, service=service.path, reason=each.reason)
                    await api.create_event(service, kind, each.reason, each.message, now)
            except RefusedError as error:
                self._unwritten = max(self._unwritten, str(error))  # the same one at each try

    def _report(self, problem: str) -> None:
        if problem and problem not in self._told:
            log.error(problem)
        elif self._site.problem and not problem:
            log.info("following the cluster")
        self._site.problem, self._told = problem, {*self._told, problem} if problem else set()
