"""Does the work of the instance that writes: it commits Services to gale's log, and then publishes their status."""

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from datetime import UTC, datetime

import structlog

from gale.conditions import ConditionTracker
from gale.core.conditions import Condition, Severity
from gale.errors import RefusedError
from gale.kubernetes.api_server import KubeApi
from gale.kubernetes.config import KubernetesConfig
from gale.kubernetes.identity import cluster_mark, describe_name_conflict, entries_belong_to_cluster
from gale.kubernetes.members import usable_nodes
from gale.kubernetes.objects import KubeObjects, KubeService
from gale.kubernetes.observer import HealthPorts, ServingObserver
from gale.kubernetes.owner import ConfigOwner
from gale.kubernetes.status import PENDING, apply_observations, new_status, released_status
from gale.kubernetes.translate import REFUSED, SERVED, ServiceLedger, Translation, is_managed, member_rules, translate
from gale.rpc.client import OperatorLink

log = structlog.get_logger()

WRITERS = 8  # of statuses and Events, each of which waits for etcd's disk
PENDING_S = 10.0  # a Service that no node serves after this time gets a warning
NODE_UNUSABLE = Condition("node unusable", severity=Severity.NOTICE, event="a Node's address gets no traffic")


class ClusterWriter:
    """`changed` is called when `write` has new work."""

    def __init__(
        self,
        config: KubernetesConfig,
        link: OperatorLink,
        owner: ConfigOwner,
        ledger: ServiceLedger,
        changed: Callable[[], None],
    ) -> None:
        self._config, self._owner, self._ledger, self._changed = config, owner, ledger, changed
        self._observer, self._health_ports = ServingObserver(link, changed), HealthPorts(config.health_port)
        self._api: KubeApi | None = None  # of the last round
        self._accepted: str | None = None  # the mark under which the owner's entries were found to be this cluster's
        self._refused_as: Mapping[str, object] = {}  # by stem: what the Service asked for when gale-lb refused it
        self._pending_s: Mapping[str, float] = {}  # by path: since when the Service has been Pending
        self._former = set[str]()  # addresses that the owner has had in the log
        self._written = set[str]()  # versions of Services whose status was sent
        self._released = set[str]()  # UIDs. Each is released once, so two installations cannot fight over a status
        self._conditions = ConditionTracker()
        self._conflict = ""
        self.unwritten = ""  # why a status or an Event was refused

    @property
    def problem(self) -> str:
        return self._conflict or self.unwritten

    @property
    def waits(self) -> bool:
        """Whether a Service's condition may change by the mere passing of time."""
        return bool(self._pending_s)

    async def observe(self, api: KubeApi) -> None:
        """Watch gale-lb and the nodes until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._observer.run())
            await self._health_ports.follow(lambda: _node_addresses(api.objects), self._changed)

    async def write(self, api: KubeApi) -> dict[str, int]:
        """Bring gale's log and the statuses up to date. Returns how many Services have each reason."""
        if api is not self._api:  # after each new list, everything that was refused is tried again
            self._api, self._written, self.unwritten = api, set(), ""
            self._ledger.refused, self._ledger.unusable = {}, {}
            await self._owner.detect_supported_keys()
        if self._health_ports.usable is None:
            await self._health_ports.look(_node_addresses(api.objects))
        self._ledger.health_port_usable = self._health_ports.usable is not False
        objects = api.objects.snapshot()
        self._conflict = "" if self._owns(objects) else describe_name_conflict(self._config)
        if self._conflict:
            ours = (each for each in objects.services.values() if is_managed(self._config, each))
            found = {each.path: Translation(each, [], each.addresses, REFUSED, self._conflict) for each in ours}
        else:
            found = self._judge(await self._commit(objects))
        services = iter(objects.services.values())
        async with asyncio.TaskGroup() as group:
            for _ in range(WRITERS):
                group.create_task(self._publish(api, services, found))
        return Counter(each.reason for each in found.values())

    def _owns(self, objects: KubeObjects) -> bool:
        owner = self._owner
        if self._accepted != owner.mark and not entries_belong_to_cluster(
            self._config, objects, self._ledger, owner.mark, owner.ranges
        ):
            return False
        self._accepted, owner.own_mark = owner.mark, cluster_mark(self._config, objects) or owner.own_mark
        return True

    async def _commit(self, objects: KubeObjects) -> list[Translation]:
        """Returns what gale's log has in the end."""
        known = self._ledger
        self._former.update(address for tables in known.logged.values() for address in tables[0]["addresses"])
        while True:  # a commit can free a port or an address for another Service
            found, before = translate(self._config, objects, known), known.summary()
            addresses6 = member_rules(self._config, objects, known).nodes["l4"].ipv6
            asked = {name: (each.service.spec, each.service.metadata.annotations) for name, each in found.items()}
            refused = await self._owner.commit({name: each.tables for name, each in found.items()}, addresses6)
            for name in refused:  # the address may be the cause, so the next Service gets another one
                known.last_used.update(dict.fromkeys(found[name].addresses, time.monotonic()))
            unedited = {name: why for name, why in known.refused.items() if asked.get(name) == self._refused_as[name]}
            known.refused, self._refused_as = refused | unedited, asked
            if before == known.summary():
                served = (each for each in found.values() if each.reason != REFUSED and not each.missing_pods_reason)
                self._observer.want((table for each in served for table in each.tables), addresses6)
                self._log_skipped(objects)
                return [*found.values()]

    def _log_skipped(self, objects: KubeObjects) -> None:
        why = {address: reason for (_, address), reason in self._ledger.unusable.items()}
        skipped = {
            (node.metadata.name, reason)
            for node in objects.nodes.values()
            for reason in (
                why.get(node.address(4)) if node.address(4) else "it has no usable IPv4 address",
                why.get(node.address(6)),
            )
            if reason and not node.excluded and node.status.addresses
        }
        conditions = (NODE_UNUSABLE.because(why, subject=f"{name} {why}", node=name) for name, why in sorted(skipped))
        self._conditions.report_all(NODE_UNUSABLE, conditions)

    def _judge(self, translations: list[Translation]) -> dict[str, Translation]:
        now_s, found = time.monotonic(), {}
        for each in translations:
            overdue = now_s - self._pending_s.get(each.service.path, now_s) > PENDING_S
            found[each.service.path] = apply_observations(self._config, each, self._observer.seen, overdue)
        self._pending_s = {path: self._pending_s.get(path, now_s) for path in found if found[path].reason == PENDING}
        return found

    async def _publish(self, api: KubeApi, services: Iterator[KubeService], found: dict[str, Translation]) -> None:
        now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        for service in services:
            version, uid, each = service.metadata.resource_version, service.metadata.uid, found.get(service.path)
            if each:
                self._released.discard(uid)
            status = (
                new_status(self._config, each, now) if each else released_status(self._config, service, self._former)
            )
            if not status or version in self._written or uid in self._released:
                continue
            self._written.add(version)
            try:
                if not await api.write_status(service, status):
                    continue
                if not each:
                    self._released.add(uid)
                    log.info("no longer served", service=service.path)
                elif each.reason != PENDING:
                    kind, tell = (
                        ("Normal", log.info) if each.reason == SERVED and not each.note else ("Warning", log.warning)
                    )
                    tell(each.told, service=service.path, reason=each.reason)
                    await api.create_event(service, kind, each.reason, each.told, now)
            except RefusedError as error:
                self.unwritten = max(self.unwritten, str(error))  # the same one at each try


def _node_addresses(objects: KubeObjects) -> list[str]:
    return [*usable_nodes(objects.nodes.values(), ()).ipv4.values()]
