"""Does the work of the instance that writes: it commits Services to gale's log, and then publishes their status."""

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from datetime import UTC, datetime

import structlog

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
from gale.runtime.conditions import ConditionTracker

log = structlog.get_logger()

WRITERS = 8  # This many statuses and Events are written at once, because each waits for etcd's disk.
PENDING_S = 10.0  # A Service that no node serves after this time gets a warning.
NODE_UNUSABLE = Condition("node unusable", severity=Severity.NOTICE, event="a Node's address gets no traffic")


class ClusterWriter:
    """The ClusterWriter exists while this instance writes. It calls `changed` when `write` has new work."""

    def __init__(
        self,
        config: KubernetesConfig,
        link: OperatorLink,
        owner: ConfigOwner,
        ledger: ServiceLedger,
        changed: Callable[[], None],
    ) -> None:
        self._config = config
        self._owner = owner
        self._ledger = ledger
        self._changed = changed
        self._observer = ServingObserver(link, changed)
        self._health_ports = HealthPorts(config.health_port)
        self._api: KubeApi | None = None  # The last round used this connection.
        self._accepted: str | None = None  # With this mark, the owner's entries were found to belong to this cluster.
        # For each stem, this is what the Service asked for when gale-lb refused it.
        self._refused_as: Mapping[str, object] = {}
        self._pending_s: Mapping[str, float] = {}  # For each path, this is since when the Service has been Pending.
        self._former = set[str]()  # The owner has had these addresses in the log.
        self._written = set[str]()  # A status was sent for these versions of Services.
        # Each of these UIDs is released only once, so that two installations cannot fight over a status.
        self._released = set[str]()
        self._conditions = ConditionTracker()
        self._conflict = ""
        self.unwritten = ""  # This says why a status or an Event was refused.

    @property
    def problem(self) -> str:
        return self._conflict or self.unwritten

    @property
    def waits(self) -> bool:
        """Return whether a Service's condition may change merely because time passes."""
        return bool(self._pending_s)

    async def observe(self, api: KubeApi) -> None:
        """Watch gale-lb and the nodes until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._observer.run())
            await self._health_ports.follow(lambda: _node_addresses(api.objects), self._changed)

    async def write(self, api: KubeApi) -> dict[str, int]:
        """Bring gale's log and the statuses up to date. Return how many Services have each reason."""
        if api is not self._api:  # After each new list, everything that was refused is tried again.
            self._api = api
            self._written = set()
            self.unwritten = ""
            self._ledger.refused, self._ledger.unusable = {}, {}
            await self._owner.detect_supported_keys()
        if self._health_ports.usable is None:
            await self._health_ports.probe_sample(_node_addresses(api.objects))
        self._ledger.health_port_usable = self._health_ports.usable is not False
        objects = api.objects.snapshot()
        self._conflict = "" if self._owns(objects) else describe_name_conflict(self._config)
        if self._conflict:
            translations = {
                service.path: Translation(service, [], service.addresses, REFUSED, self._conflict)
                for service in objects.services.values()
                if is_managed(self._config, service)
            }
        else:
            translations = self._apply_observations(await self._commit(objects))
        services = iter(objects.services.values())
        async with asyncio.TaskGroup() as group:
            for _ in range(WRITERS):
                group.create_task(self._publish(api, services, translations))
        return Counter(translation.reason for translation in translations.values())

    def _owns(self, objects: KubeObjects) -> bool:
        """Return whether the owner's entries in the log belong to this cluster, so that they may be changed."""
        owner = self._owner
        if self._accepted != owner.mark and not entries_belong_to_cluster(
            self._config, objects, self._ledger, owner.mark, owner.ranges
        ):
            return False
        self._accepted = owner.mark
        owner.own_mark = cluster_mark(self._config, objects) or owner.own_mark
        return True

    async def _commit(self, objects: KubeObjects) -> list[Translation]:
        """Translate and commit until nothing changes any more, and return what gale's log has in the end."""
        ledger = self._ledger
        self._former.update(address for tables in ledger.logged.values() for address in tables[0]["addresses"])
        while True:  # A commit can free a port or an address for another Service.
            translations, before = translate(self._config, objects, ledger), ledger.summary()
            addresses6 = member_rules(self._config, objects, ledger).nodes["l4"].ipv6
            asked = {
                name: (translation.service.spec, translation.service.metadata.annotations)
                for name, translation in translations.items()
            }
            refused = await self._owner.commit(
                {name: translation.tables for name, translation in translations.items()}, addresses6
            )
            for name in refused:  # The address may be the cause, so the next Service should get another one.
                ledger.last_used.update(dict.fromkeys(translations[name].addresses, time.monotonic()))
            unedited = {name: why for name, why in ledger.refused.items() if asked.get(name) == self._refused_as[name]}
            ledger.refused, self._refused_as = refused | unedited, asked
            if before == ledger.summary():
                served = (
                    translation
                    for translation in translations.values()
                    if translation.reason != REFUSED and not translation.missing_pods_reason
                )
                self._observer.want((table for translation in served for table in translation.tables), addresses6)
                self._log_skipped(objects)
                return [*translations.values()]

    def _log_skipped(self, objects: KubeObjects) -> None:
        """Log each Node whose address cannot be used, once."""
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

    def _apply_observations(self, translations: list[Translation]) -> dict[str, Translation]:
        """Correct each translation's reason by what was observed, and return the results by the Service's path."""
        now_s = time.monotonic()
        results = {}
        for translation in translations:
            path = translation.service.path
            overdue = now_s - self._pending_s.get(path, now_s) > PENDING_S
            results[path] = apply_observations(self._config, translation, self._observer.seen, overdue)
        pending = (path for path, result in results.items() if result.reason == PENDING)
        self._pending_s = {path: self._pending_s.get(path, now_s) for path in pending}
        return results

    async def _publish(
        self, api: KubeApi, services: Iterator[KubeService], translations: dict[str, Translation]
    ) -> None:
        """Write the status and an Event for each Service that needs them. Several tasks share the iterator."""
        now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        for service in services:
            version, uid = service.metadata.resource_version, service.metadata.uid
            translation = translations.get(service.path)
            if translation:
                self._released.discard(uid)
                status = new_status(self._config, translation, now)
            else:
                status = released_status(self._config, service, self._former)
            if not status or version in self._written or uid in self._released:
                continue
            self._written.add(version)
            try:
                if not await api.write_status(service, status):
                    continue
                if not translation:
                    self._released.add(uid)
                    log.info("no longer served", service=service.path)
                elif translation.reason != PENDING:
                    is_normal = translation.reason == SERVED and not translation.note
                    write_log = log.info if is_normal else log.warning
                    write_log(translation.full_message, service=service.path, reason=translation.reason)
                    kind = "Normal" if is_normal else "Warning"
                    await api.create_event(service, kind, translation.reason, translation.full_message, now)
            except RefusedError as error:
                self.unwritten = max(self.unwritten, str(error))  # This picks the same error at every attempt.


def _node_addresses(objects: KubeObjects) -> list[str]:
    return [*usable_nodes(objects.nodes.values(), ()).ipv4.values()]
