"""Serves the metrics, health and readiness of gale-kubernetes."""

from dataclasses import dataclass, field

from gale.web.exposition import CONTENT_TYPE, Family, exposition, one
from gale.web.http import Request, Response
from gale.web.server import alive, read, readiness

SYNCED = Family("gale_kubernetes_synced", "1 while the API server and gale-lb respond and accept changes.")
ACTIVE = Family(
    "gale_kubernetes_active", "1 while this instance writes: its gale-lb is the leader, or it has taken over."
)
BY_REASON = Family("gale_kubernetes_services", "Services by the reason of their condition.", ("reason",))


@dataclass
class KubernetesSite:
    """The KubernetesSite answers HTTP requests from its fields, which the loop of gale-kubernetes keeps up to date."""

    problem: str = "it has not listed the cluster yet"
    active: bool = False
    services: dict[str, int] = field(default_factory=dict)

    async def answer(self, request: Request) -> Response:
        return await read(request, {"/metrics": self._metrics, "/healthz": alive, "/readyz": self._readiness})

    async def _metrics(self, request: Request) -> Response:
        services = [((reason,), count) for reason, count in self.services.items()]
        pieces = await exposition([(SYNCED, one(not self.problem)), (ACTIVE, one(self.active)), (BY_REASON, services)])
        return Response(pieces, kind=CONTENT_TYPE)

    async def _readiness(self, request: Request) -> Response:
        return readiness([self.problem] if self.problem else [], "writing" if self.active else "standing by")
