"""The HTTP paths of gale-node. It is plain HTTP, because a node's certificate is valid for clients only."""

from collections.abc import Callable, Mapping

from gale.core.state import Phase
from gale.web.exposition import CONTENT_TYPE, exposition
from gale.web.http import Handler, Request, Response
from gale.web.node_metrics import NodeMetricsInput, collect_node_metrics, node_not_ready_reasons
from gale.web.server import CachedResult, alive, read, readiness


class NodeSite:
    """`look`: what there is to be seen now."""

    def __init__(self, look: Callable[[], NodeMetricsInput]) -> None:
        self._look = look
        self._metrics = CachedResult(self._exposition)
        self._paths: Mapping[str, Handler] = {
            "/metrics": self._tell_metrics,
            "/healthz": alive,  # 200 while the loop turns
            "/readyz": self._tell_readiness,  # 200 while every load balancer that answers routes to this node
        }

    async def answer(self, request: Request) -> Response:
        return await read(request, self._paths)

    async def _exposition(self) -> list[bytes]:
        return await exposition(collect_node_metrics(self._look()))

    async def _tell_metrics(self, request: Request) -> Response:
        return Response(await self._metrics.get(), kind=CONTENT_TYPE)

    async def _tell_readiness(self, request: Request) -> Response:
        seen = self._look()
        routing = sum(end.phase == Phase.ROUTING for end in seen.load_balancers)
        ready = f"{routing} of {len(seen.load_balancers)} load balancers route to this node"
        return readiness(node_not_ready_reasons(seen), ready)
