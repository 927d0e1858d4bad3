"""Lists, watches and writes at Kubernetes' API server. Every failure becomes an error of one line."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx2
import lightkube
import msgspec
import yaml
from lightkube.generic_resource import GenericGlobalResource, create_api_info
from lightkube.resources.core_v1 import Event, Service
from lightkube.types import PatchType

from gale.config.text import decode
from gale.errors import ConfigError, NoAnswerError, RefusedError
from gale.files import read_bounded
from gale.kubernetes.objects import EndpointSlice, Json, KubeNode, KubeObjects, KubeService

PROGRAM = "gale-kubernetes"
PAGE = 100  # objects in one answer
HEARTBEAT_S = 5.0
LAST_APPLIED = "kubectl.kubernetes.io/last-applied-configuration"
REMEDIES = {401: ": renew the kubeconfig's credentials", 403: ": apply kubernetes-rbac.yaml"}


def _resource(group: str, kind: str) -> Any:
    """Of all namespaces, and as plain dictionaries: no field that gale ignores can make a list unreadable."""
    return type(kind, (GenericGlobalResource,), {"_api_info": create_api_info(group, "v1", kind, f"{kind.lower()}s")})


KINDS: dict[str, tuple[Any, Any]] = {
    "services": (_resource("", "Service"), KubeService),
    "nodes": (_resource("", "Node"), KubeNode),
    "slices": (_resource("discovery.k8s.io", "EndpointSlice"), EndpointSlice),
}
REVIEW = _resource("authorization.k8s.io", "SelfSubjectAccessReview")
READ = (("", "services"), ("", "nodes"), ("discovery.k8s.io", "endpointslices"))
RIGHTS = [(verb, *each) for each in READ for verb in ("list", "watch")]
RIGHTS += [("patch", "", "services/status"), ("create", "", "events")]


async def _split_at_newlines(response: Any) -> None:
    """httpx also ends a line at U+0085, so one annotation with this character would break the watch."""

    async def lines() -> AsyncIterator[bytes]:
        rest = b""
        async for chunk in response.aiter_bytes():
            *whole, rest = (rest + chunk).split(b"\n")
            for line in whole:
                yield line

    response.aiter_lines = lines


class KubeApi:
    def __init__(self, kubeconfig: str, server: str = "") -> None:
        """`server`: instead of the kubeconfig's. Raises ConfigError."""
        try:
            text = decode(read_bounded(Path(kubeconfig)))
        except (OSError, ValueError) as error:
            raise ConfigError(f"{kubeconfig}: cannot be read: {getattr(error, 'strerror', error)}") from error
        try:
            config: Any = lightkube.KubeConfig.from_dict(yaml.safe_load(text), kubeconfig).get()
            self.server = config.cluster.server = server or config.cluster.server
            self._client: Any = lightkube.AsyncClient(config, field_manager=PROGRAM, trust_env=False)
        except OSError as error:
            raise ConfigError(f"{kubeconfig}: a certificate or key of it cannot be read: {error.strerror}") from error
        except Exception as error:  # of many kinds, and their texts may quote a token
            rule = "it must be YAML with a current-context that names one of its clusters and one of its users"
            raise ConfigError(f"{kubeconfig}: not a kubeconfig: {rule}") from error
        self._client._client._client.event_hooks["response"].append(_split_at_newlines)
        self.objects = KubeObjects({}, {}, {})
        self._versions: dict[str, str] = {}

    async def aclose(self) -> None:
        await self._client.close()

    async def require_rights(self) -> None:
        """Every account may ask what it is allowed."""
        lacking = []
        for verb, group, path in RIGHTS:
            resource, _, part = path.partition("/")
            asked = {"resourceAttributes": {"verb": verb, "group": group, "resource": resource, "subresource": part}}
            with self._asking("ask for the account's rights"):
                review = await self._client.create(REVIEW(spec=asked))
            if not review["status"]["allowed"]:
                lacking.append(f"{verb} {path}")
        if lacking:
            raise RefusedError(f"{self.server}: the account may not {', '.join(lacking)}{REMEDIES[403]}")

    async def list_all(self) -> None:
        """`objects` is complete only if this returns."""
        for kind, (resource, _) in KINDS.items():
            with self._asking(f"list {resource.__name__}s"):
                async for item in (items := self._client.list(resource, chunk_size=PAGE)):
                    self._take(kind, "ADDED", item)
                self._versions[kind] = items.resourceVersion

    async def watch(self, kind: str, changed: Callable[[], None]) -> None:
        """Keep one list of `objects` up to date, until cancelled."""
        resource = KINDS[kind][0]
        with self._asking(f"watch {resource.__name__}s"):
            async for change, item in self._client.watch(resource, resource_version=self._versions[kind]):
                if self._take(kind, change, item):
                    changed()

    async def heartbeat(self) -> None:
        """Ask something small, until cancelled. A watch on a frozen server raises nothing."""
        while True:
            await asyncio.sleep(HEARTBEAT_S)
            with self._asking("list Nodes"):
                async for _ in self._client.list(KINDS["nodes"][0], fields={"metadata.name": PROGRAM}):
                    pass

    def _take(self, kind: str, change: str, item: Json) -> bool:
        """Returns whether it can matter. Pods matter only to Services with the policy Local."""
        item["metadata"].get("annotations", {}).pop(LAST_APPLIED, None)
        known, found = getattr(self.objects, kind), msgspec.convert(dict(item), KINDS[kind][1])
        known[found.path] = found
        if change == "DELETED":
            del known[found.path]
        service = self.objects.services.get(found.service) if kind == "slices" else None
        return service is None or service.spec.external_traffic_policy == "Local"

    async def write_status(self, service: KubeService, status: Json) -> bool:
        """False if the Service has changed since it was read."""
        meta = service.metadata
        patch = {"metadata": {"resourceVersion": meta.resource_version}, "status": status}
        with self._asking(f"write the status of {service.path}", harmless=(404, 409)):
            await self._client.patch(
                Service.Status, meta.name, patch, namespace=meta.namespace, patch_type=PatchType.MERGE
            )
            return True
        return False

    async def create_event(self, service: KubeService, kind: str, reason: str, message: str, now: str) -> None:
        meta = service.metadata
        about = {"apiVersion": "v1", "kind": "Service", "namespace": meta.namespace, "name": meta.name, "uid": meta.uid}
        event: Json = {"metadata": {"generateName": f"{meta.name}-", "namespace": meta.namespace}}
        event |= {"involvedObject": about, "type": kind, "reason": reason, "message": message}
        event |= {"source": {"component": PROGRAM}, "firstTimestamp": now, "lastTimestamp": now, "count": 1}
        with self._asking(f"create an Event for {service.path}"):
            await self._client.create(Event.from_dict(event))

    @contextmanager
    def _asking(self, what: str, harmless: tuple[int, ...] = ()) -> Iterator[None]:
        try:
            yield
        except httpx2.HTTPStatusError as error:
            status = getattr(error, "status", None)  # a refused watch has none
            code = status.code if status else error.response.status_code
            why = " ".join(str(status.message if status else error.response.reason_phrase).split())[:300]
            if code not in harmless:
                raise RefusedError(f"{self.server}: cannot {what}: {why}{REMEDIES.get(code, '')}") from error
        except (httpx2.HTTPError, OSError, msgspec.DecodeError, lightkube.ConfigError) as error:
            why = "no answer in time" if isinstance(error, httpx2.TimeoutException) else " ".join(str(error).split())
            raise NoAnswerError(f"{self.server}: cannot {what}: {why or 'the connection broke'}") from error
