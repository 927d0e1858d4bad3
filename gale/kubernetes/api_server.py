"""Lists, watches and writes objects at the Kubernetes API server. Every failure becomes a one-line error."""

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from functools import partial
from io import BytesIO
from math import inf
from typing import Any

import httpx2
import lightkube
import msgspec
from lightkube.config.models import Cluster, User
from lightkube.generic_resource import GenericGlobalResource, create_api_info
from lightkube.resources.coordination_v1 import Lease
from lightkube.resources.core_v1 import Event, Service
from lightkube.types import PatchType

from gale.config.limits import LimitError, limited_json
from gale.errors import NoAnswerError, RefusedError
from gale.kubernetes.config import PROGRAM
from gale.kubernetes.kubeconfig import Kubeconfig, KubeCredentials
from gale.kubernetes.objects import EndpointSlice, Json, KubeNode, KubeObjects, KubeService

LEASES = "gale-system"  # The Lease is in this namespace, which kubernetes-rbac.yaml creates.
REOPEN_S = 1.0  # Two watches of one kind are opened at least this far apart.
SHORT_WATCHES = 3  # The server counts as failed after this many watches have ended sooner, without an event.
PAGE = 100  # One response has at most this many objects.
RESPONSE_MIB = 128  # This limits a page, and one event of a watch.
VALUES_MAX = 5_000_000  # A page of EndpointSlices can have 100,000 endpoints.
HEARTBEAT_S = 5.0
LAST_APPLIED = "kubectl.kubernetes.io/last-applied-configuration"
REMEDIES = {401: ": renew the kubeconfig's credentials", 403: ": apply kubernetes-rbac.yaml"}


def _resource(group: str, kind: str) -> Any:
    """Define a resource that spans all namespaces and is read as plain dictionaries.

    A field that gale ignores can then never make a list unreadable.
    """
    return type(kind, (GenericGlobalResource,), {"_api_info": create_api_info(group, "v1", kind, f"{kind.lower()}s")})


KINDS: dict[str, tuple[Any, Any]] = {
    "services": (_resource("", "Service"), KubeService),
    "nodes": (_resource("", "Node"), KubeNode),
    "slices": (_resource("discovery.k8s.io", "EndpointSlice"), EndpointSlice),
}
REVIEW = _resource("authorization.k8s.io", "SelfSubjectAccessReview")
READ = (("", "services"), ("", "nodes"), ("discovery.k8s.io", "endpointslices"))
RIGHTS = [(verb, *resource) for resource in READ for verb in ("list", "watch")]
RIGHTS += [("patch", "", "services/status"), ("create", "", "events")]
LEASE_RIGHTS = [(verb, "coordination.k8s.io", "leases") for verb in ("get", "create", "patch")]


async def _read_within_limits(response: Any) -> None:
    """Make a response refuse JSON that is too large, and split its lines at newlines only.

    httpx also ends a line at U+0085, so a single annotation with that character would break the watch.
    """
    chunks = response.aiter_bytes

    async def documents(by_line: bool) -> AsyncIterator[bytes]:
        pending = bytearray()
        async for chunk in chunks():
            for piece in BytesIO(chunk) if by_line else (chunk,):
                pending += piece
                if len(pending) > RESPONSE_MIB << 20:
                    raise LimitError(f"the response is larger than {RESPONSE_MIB} MiB")
                if by_line and piece.endswith(b"\n"):
                    yield limited_json(bytes(pending[:-1]), VALUES_MAX)
                    pending.clear()
        if not by_line:
            yield limited_json(bytes(pending), VALUES_MAX)

    response.aiter_lines = partial(documents, by_line=True)
    response.aiter_bytes = partial(documents, by_line=False)


class ForbiddenError(RefusedError):
    """The account lacks a permission."""


class BusyError(NoAnswerError):
    """The API server asks for a pause before the next request."""

    def __init__(self, text: str, retry_after_s: float) -> None:
        super().__init__(text)
        self.retry_after_s = retry_after_s


def _retry_after_s(error: Any) -> float:
    """Return the pause that a refusal asks for, in its header Retry-After or in the Status of a watch's event."""
    text = error.response.headers.get("Retry-After", "") if error.response is not None else ""
    with suppress(ValueError, TypeError, OverflowError):
        return float(text) if text.isdigit() else (parsedate_to_datetime(text) - datetime.now(UTC)).total_seconds()
    details = getattr(getattr(error, "status", None), "details", None)
    return float(getattr(details, "retryAfterSeconds", None) or 0)


class KubeApi:
    """KubeApi is one connection to an API server. It keeps a copy of the objects that gale needs in `objects`."""

    @classmethod
    async def open(cls, path: str, server: str = "") -> "KubeApi":
        """Use the kubeconfig at `path`, and `server` instead of its own. Raises ConfigError."""
        kubeconfig = Kubeconfig(path, server)
        return cls(kubeconfig, await kubeconfig.credentials())

    def __init__(self, kubeconfig: Kubeconfig, credentials: KubeCredentials) -> None:
        self.server, self._credentials = kubeconfig.server, credentials
        self.valid_s = credentials.expires.timestamp() - time.time() - HEARTBEAT_S if credentials.expires else inf
        # lightkube knows only a part of a kubeconfig's keys, so it gets a finished transport and no credentials.
        transport = httpx2.AsyncHTTPTransport(verify=credentials.tls, proxy=kubeconfig.proxy or None, trust_env=False)
        config = lightkube.KubeConfig.from_one(cluster=Cluster(server=self.server), user=User())
        self._client: Any = lightkube.AsyncClient(config, field_manager=PROGRAM, trust_env=False, transport=transport)
        http = self._client._client._client
        http.headers = [*http.headers.raw, *((name.encode(), value.encode()) for name, value in credentials.headers)]
        http.event_hooks = {"request": [self._pace_watches], "response": [_read_within_limits]}
        self.objects = KubeObjects({}, {}, {})
        self._versions: dict[str, str] = {}
        self._opened_s: dict[str, float] = {}  # This and the next dictionary use the plural of the kind as their key.
        self._short_watches = Counter[str]()

    @property
    def watches_are_stable(self) -> bool:
        """Return True unless a watch has just ended immediately and without an event."""
        now_s = time.monotonic()
        return not any(count and now_s - self._opened_s[kind] < REOPEN_S for kind, count in self._short_watches.items())

    async def _pace_watches(self, request: Any) -> None:
        """Delay a watch that is reopened too soon, and raise NoAnswerError if that keeps happening.

        lightkube reopens a watch as soon as it ends, and a server that is shutting down ends each one immediately.
        """
        if "watch" in request.url.params:
            kind = request.url.path.rpartition("/")[2]
            pause_s = self._opened_s.get(kind, -inf) + REOPEN_S - time.monotonic()
            self._short_watches[kind] = self._short_watches[kind] + 1 if pause_s > 0 else 0
            if self._short_watches[kind] >= SHORT_WATCHES:
                raise NoAnswerError(
                    f"{self.server}: cannot watch {kind}: the server or a proxy ends each watch at once"
                )
            self._opened_s[kind] = time.monotonic() + max(0, pause_s)
            await asyncio.sleep(max(0, pause_s))

    async def aclose(self) -> None:
        await self._client.close()

    async def missing_permissions(self, rights: list[tuple[str, str, str]], namespace: str = "") -> str:
        """Return a line about the permissions that the account lacks, if any. Every account may ask for its own."""
        missing = []
        for verb, group, path in rights:
            resource, _, part = path.partition("/")
            attributes = {"verb": verb, "group": group, "resource": resource, "subresource": part}
            asked = {"resourceAttributes": attributes | {"namespace": namespace}}
            with self._translating_errors("ask for the account's rights"):
                review = await self._client.create(REVIEW(spec=asked))
            if not review["status"]["allowed"]:
                missing.append(f"{verb} {path}")
        return f"{self.server}: the account may not {', '.join(missing)}{REMEDIES[403]}" if missing else ""

    async def list_all(self) -> None:
        """List all objects. `objects` is complete only if this returns without an error."""
        for kind, (resource, _) in KINDS.items():
            with self._translating_errors(f"list {resource.__name__}s"):
                async for item in (items := self._client.list(resource, chunk_size=PAGE)):
                    self._store(kind, "ADDED", item)
                self._versions[kind] = items.resourceVersion

    async def watch(self, kind: str, changed: Callable[[], None]) -> None:
        """Keep one list of `objects` up to date, until cancelled."""
        resource = KINDS[kind][0]
        with self._translating_errors(f"watch {resource.__name__}s"):
            async for change, item in self._client.watch(resource, resource_version=self._versions[kind]):
                self._short_watches[f"{resource.__name__.lower()}s"] = 0
                if self._store(kind, change, item):
                    changed()

    async def heartbeat(self) -> None:
        """Send a small request regularly, until cancelled. A watch alone would not notice a frozen server."""
        while True:
            await asyncio.sleep(HEARTBEAT_S)
            with self._translating_errors("list Nodes"):
                async for _ in self._client.list(KINDS["nodes"][0], fields={"metadata.name": PROGRAM}):
                    pass

    def _store(self, kind: str, change: str, item: Json) -> bool:
        """Store one change in `objects`, and return whether it can affect the translation.

        Unless a Service's traffic policy is Local, its EndpointSlices matter only for whether any pod serves.
        """
        item["metadata"].get("annotations", {}).pop(LAST_APPLIED, None)
        known, changed_object = getattr(self.objects, kind), msgspec.convert(dict(item), KINDS[kind][1])
        before, known[changed_object.path] = known.get(changed_object.path), changed_object
        if change == "DELETED":
            del known[changed_object.path]
        service = self.objects.services.get(changed_object.service) if kind == "slices" else None
        if service is None or service.spec.external_traffic_policy == "Local":
            return True
        same = change == "MODIFIED" and before is not None and before.served_ports == changed_object.served_ports
        return service.spec.type == "LoadBalancer" and not same

    async def write_status(self, service: KubeService, status: Json) -> bool:
        """Patch a Service's status. Return False if the Service has changed since it was read."""
        meta = service.metadata
        patch = {"metadata": {"resourceVersion": meta.resource_version}, "status": status}
        with self._translating_errors(f"write the status of {service.path}", harmless=(404, 409)):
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
        with self._translating_errors(f"create an Event for {service.path}"):
            await self._client.create(Event.from_dict(event))

    async def lease_version(self, name: str) -> str:
        """Return the resourceVersion of a Lease, or an empty string if there is no such Lease."""
        with self._translating_errors("read the Lease", harmless=(404,)):
            return str((await self._client.get(Lease, name, namespace=LEASES)).metadata.resourceVersion)
        return ""

    async def write_lease(self, name: str, version: str, holder: str, duration_s: int) -> str | None:
        """Create a Lease, or renew it if it still has this version. Return the new version, or None on a conflict."""
        now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
        spec = {"holderIdentity": holder, "leaseDurationSeconds": duration_s, "renewTime": now}
        with self._translating_errors("write the Lease", harmless=(404, 409) if version else (409,)):
            if version:
                patch = {"metadata": {"resourceVersion": version}, "spec": spec}
                lease = await self._client.patch(Lease, name, patch, namespace=LEASES, patch_type=PatchType.MERGE)
            else:
                new = {"metadata": {"name": name, "namespace": LEASES}, "spec": spec}
                lease = await self._client.create(Lease.from_dict(new))
            return str(lease.metadata.resourceVersion)
        return None

    def _one_line(self, text: object) -> str:
        """Shorten an error to one line and hide the credential, which servers, proxies and libraries may repeat."""
        secret = self._credentials.secret
        hidden = str(text).replace(secret, "***") if len(secret) >= 6 else str(text)
        return " ".join(hidden.split())[:300]

    @contextmanager
    def _translating_errors(self, what: str, harmless: tuple[int, ...] = ()) -> Iterator[None]:
        """Translate the errors of a request into gale's errors. The status codes in `harmless` are swallowed."""
        try:
            yield
        except httpx2.HTTPStatusError as error:
            status = getattr(error, "status", None)  # A refused watch has no status.
            code = (status and status.code) or (error.response.status_code if error.response is not None else 500)
            why = self._one_line((status and status.message) or httpx2.codes.get_reason_phrase(code))
            text = f"{self.server}: cannot {what}: {why}{REMEDIES.get(code, '')}"
            if (retry_after_s := _retry_after_s(error)) > 0 or code == 429:
                raise BusyError(text, retry_after_s) from None
            if code not in harmless:
                raise (ForbiddenError if code == 403 else RefusedError)(text) from None
        except httpx2.LocalProtocolError:  # Its text would quote the header.
            raise RefusedError(
                f"{self.server}: cannot {what}: a value of the kubeconfig's user is not one line"
            ) from None
        except (httpx2.HTTPError, OSError, msgspec.DecodeError, lightkube.ConfigError) as error:
            why = "no answer in time" if isinstance(error, httpx2.TimeoutException) else self._one_line(error)
            raise NoAnswerError(f"{self.server}: cannot {what}: {why or 'the connection broke'}") from None
