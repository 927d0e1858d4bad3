"""The web pages of a load balancer: status page, metrics, health and drain requests."""

import asyncio
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

import msgspec

from gale.contracts import Operator
from gale.linux.bpf.headers import verdicts
from gale.log import Refusals
from gale.net.tls import Credentials
from gale.rpc.auth import NOT_NODES
from gale.web.commands import JSON, may_send_commands, take
from gale.web.exposition import CONTENT_TYPE, exposition
from gale.web.http import Handler, Request, Response
from gale.web.metrics import MetricsInput, measured
from gale.web.page_data import NodeFilter, PageData, Snapshot
from gale.web.server import CachedResult, alive, read, readiness

ORDER = "/order"
STATIC = Path(__file__).parent / "static"
FILES = {
    "/": ("page.html", "text/html; charset=utf-8"),
    "/page.css": ("page.css", "text/css; charset=utf-8"),
    "/page.js": ("page.js", "text/javascript; charset=utf-8"),
    "/icon.svg": ("icon.svg", "image/svg+xml"),
}


class Site:
    """`refusals`: the refused connections of each port."""

    def __init__(
        self, operator: Operator, refusals: Mapping[str, Refusals], credentials: Credentials | None = None
    ) -> None:
        self._operator = operator
        self._refusals = refusals
        self._credentials = credentials
        self._actions = {verdict.name: verdict.action.value for verdict in verdicts()}
        self._metrics = CachedResult(lambda: self._exposition(nodes=True))
        self._metrics_without_nodes = CachedResult(lambda: self._exposition(nodes=False))
        self._snapshot = CachedResult(self._take_snapshot)
        self._page_data = PageData()
        self._files = {path: Response((STATIC / name).read_text(), kind=kind) for path, (name, kind) in FILES.items()}
        self._paths: Mapping[str, Handler] = {
            **dict.fromkeys(FILES, self._file),
            # The data of the status page.
            "/page.json": self._page,
            # For Prometheus. /metrics?nodes=no leaves out the metrics of each node.
            "/metrics": self._metrics_page,
            # 200 while the event loop runs, for supervisors that restart gale-lb.
            "/healthz": alive,
            # 200 while clients may use this load balancer, else 503 and the reasons, for routers.
            "/readyz": self._readyz,
        }

    async def answer(self, request: Request) -> Response:
        if request.path == ORDER:
            if request.method != "POST":
                return Response("this path accepts only POST\n", 405, headers={"allow": "POST"})
            return await take(request, self._operator)
        return await read(request, self._paths)

    async def _file(self, request: Request) -> Response:
        return self._files[request.path]

    async def _page(self, request: Request) -> Response:
        moment = await self._snapshot.get()
        drawn = await self._page_data.draw(moment, NodeFilter.of(request.query), self._may_see_clients(request, moment))
        drawn["may_order"] = may_send_commands(request.who)
        drawn["who"] = str(request.who or "")
        return Response([msgspec.json.encode(drawn)], kind=JSON)

    def _may_see_clients(self, request: Request, moment: Snapshot) -> bool:
        """Return whether the API would show this visitor the bans of clients. In WireGuard it may be a node."""
        if self._credentials:
            return request.who is not None and request.who.role in NOT_NODES
        return not moment.state.mesh

    async def _take_snapshot(self) -> Snapshot:
        counters = await self._operator.counters()
        now_s = asyncio.get_running_loop().time()
        return Snapshot(now_s, self._operator.state, self._operator.local_status(), counters)

    async def _metrics_page(self, request: Request) -> Response:
        match request.query.get("nodes", "yes"):
            case "yes":
                return Response(await self._metrics.get(), kind=CONTENT_TYPE)
            case "no":
                return Response(await self._metrics_without_nodes.get(), kind=CONTENT_TYPE)
            case _:
                return Response("nodes must be yes or no\n", 400)

    async def _exposition(self, nodes: bool) -> list[bytes]:
        counters, local, state = await self._operator.counters(), self._operator.local_status(), self._operator.state
        ends = self._credentials.valid_until.timestamp() if self._credentials else None
        refused = {port: refusals.count for port, refusals in self._refusals.items()}
        ready, flows = not local.not_ready_reasons, self._operator.flows
        seen = MetricsInput(state, local, counters, self._actions, refused, ready, flows.killed, ends)
        seen = replace(seen, ended=flows.ended, awaiting_reset=flows.awaiting_reset)
        return await exposition(measured(seen, nodes))

    async def _readyz(self, request: Request) -> Response:
        local = self._operator.local_status()
        ready = "ready" if local.consensus.quorum else "ready, without a quorum: forwarding continues"
        if fault := local.consensus.disk or local.consensus.diverged:  # no other load balancer is known to do better
            ready = f"{ready}, but {fault}"
        return readiness(local.not_ready_reasons, ready)
