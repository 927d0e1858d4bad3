"""Routes the HTTP requests of a load balancer: the status page, metrics, health probes and drain requests."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path

import msgspec

from gale.contracts import Operator
from gale.core.status.traffic import TOTAL
from gale.installed.manual import with_manual_paths
from gale.linux.bpf.headers import verdicts
from gale.net.tls import Credentials
from gale.rpc.auth import NOT_NODES
from gale.rpc.concealment import concealed_data
from gale.rpc.fanout import Fanout
from gale.rpc.management.dataplane import HISTORIES_MAX, counters_message, own_counters
from gale.rpc.v1 import api_pb2 as pb
from gale.runtime.log import Refusals
from gale.runtime.runner import run_steps
from gale.web.commands import JSON, handle_drain, may_send_commands
from gale.web.exposition import CONTENT_TYPE, exposition
from gale.web.http import Handler, Request, Response
from gale.web.metrics import MetricsInput, collect_metrics
from gale.web.page_clients import PageClients
from gale.web.page_data import NodeFilter, PageData, Snapshot
from gale.web.page_traffic import ClusterTraffic, charts_data
from gale.web.server import CachedResult, alive, read, readiness

COMMAND_PATH = "/order"
ASK_COUNTERS_S = 1.0
ROWS = {"services", "nodes"}
STATIC = Path(__file__).parent / "static"
FILES = {
    "/": ("page.html", "text/html; charset=utf-8"),
    "/page.css": ("page.css", "text/css; charset=utf-8"),
    "/page.js": ("page.js", "text/javascript; charset=utf-8"),
    "/icon.svg": ("icon.svg", "image/svg+xml"),
}


class Site:
    """The Site answers the HTTP requests of gale-lb. `refusals` counts the refused connections of each port.

    `own_addresses` returns the addresses at which this machine offers the services that have none of their own.
    `fanout` asks the other load balancers, which happens only during a request. `unheld` is as for the API.
    """

    def __init__(
        self,
        operator: Operator,
        refusals: Mapping[str, Refusals],
        credentials: Credentials | None = None,
        own_addresses: Callable[[], tuple[str, ...]] = tuple,
        fanout: Fanout | None = None,
        unheld: Callable[[], Mapping[str, str]] = dict,
    ) -> None:
        self._operator = operator
        self._refusals = refusals
        self._credentials = credentials
        self._own_addresses = own_addresses
        self._fanout = fanout or Fanout(operator, (), 0)
        self._traffic = ClusterTraffic()
        self._unheld = unheld
        self._actions = {verdict.name: verdict.action.value for verdict in verdicts()}
        self._metrics = CachedResult(lambda: self._exposition(nodes=True))
        self._metrics_without_nodes = CachedResult(lambda: self._exposition(nodes=False))
        self._snapshot = CachedResult(self._take_snapshot)
        self._page_data = PageData()
        self._page_clients = PageClients(operator, self._fanout)
        self._charts_lock = asyncio.Lock()
        self._files = {path: Response((STATIC / name).read_text(), kind=kind) for path, (name, kind) in FILES.items()}
        self._paths: Mapping[str, Handler] = {
            **dict.fromkeys(FILES, self._file),
            # The status page polls this for its data.
            "/page.json": self._page,
            # The status page gets the last hour of the services that it shows from here.
            "/charts.json": self._charts,
            # The status page gets the clients with the most traffic from here, when a visitor asks for them.
            "/clients.json": self._clients,
            # Prometheus scrapes this. /metrics?nodes=no leaves out the metrics of each node.
            "/metrics": self._metrics_page,
            # Supervisors that restart gale-lb use this. It is 200 while the event loop runs.
            "/healthz": alive,
            # Routers use this. It is 200 while clients may use this load balancer, and otherwise 503 with the reasons.
            "/readyz": self._readyz,
        }

    async def answer(self, request: Request) -> Response:
        if self._credentials and (reason := self._credentials.why_revoked(request.who, request.source)):
            return Response(f"{reason}\n", 403)
        if request.path == COMMAND_PATH:
            if request.method != "POST":
                return Response("this path accepts only POST\n", 405, headers={"allow": "POST"})
            return await handle_drain(request, self._operator)
        return await read(request, self._paths)

    async def _file(self, request: Request) -> Response:
        return self._files[request.path]

    async def _page(self, request: Request) -> Response:
        snapshot = await self._snapshot.get()
        data = await self._page_data.draw(
            snapshot,
            NodeFilter.of(request.query),
            _may_see_clients(request),
            request.query.get("service", ""),
            request.query.get("search", ""),
            self._operator.statistics,
        )
        # The rows of services and nodes have no lists of clients and no checks, and there can be thousands of them.
        data |= concealed_data({key: data[key] for key in data.keys() - ROWS}, _may_see_clients(request))
        data["may_order"] = may_send_commands(request.who)
        data["may_rank_clients"] = _may_see_clients(request)
        data["who"] = str(request.who or "")
        return Response([msgspec.json.encode(data)], kind=JSON)

    async def _clients(self, request: Request) -> Response:
        if not _may_see_clients(request):
            return Response("this visitor may not see the addresses of clients: run gale-ctl client top\n", 403)
        return await self._page_clients.answer(request)

    async def _take_snapshot(self) -> Snapshot:
        peers = await self._fanout.local_statuses()
        opened = await self._operator.open_connections()
        counters = await self._operator.counters()
        now_s = asyncio.get_running_loop().time()
        request = pb.GetCountersRequest(with_open=True, with_members=True)
        parts = await self._ask_counters(request, lambda _: counters_message(self._operator, counters, opened, True))
        self._traffic = traffic = ClusterTraffic(parts, self._traffic)
        state, local = self._operator.state, self._operator.local_status()
        return Snapshot(now_s, state, local, counters, opened, self._own_addresses(), peers, self._unheld(), traffic)

    async def _charts(self, request: Request) -> Response:
        names = request.query.get("services", "").split()[: HISTORIES_MAX - 1]
        asked = pb.GetCountersRequest(history_of=(TOTAL, *names))
        async with self._charts_lock:  # However many visitors ask, the other load balancers get one call at a time.
            parts = await self._ask_counters(asked, lambda _: own_counters(self._operator, asked))
        return Response([msgspec.json.encode(await run_steps(charts_data(parts, names)))], kind=JSON)

    async def _ask_counters(
        self, request: pb.GetCountersRequest, own: Callable[[str], Awaitable[pb.Counters]]
    ) -> list[pb.Counters]:
        return await self._fanout.ask_all("GetCounters", request, own, pb.Counters, ASK_COUNTERS_S)

    async def _metrics_page(self, request: Request) -> Response:
        match request.query.get("nodes", "yes"):
            case "yes":
                return Response(await self._metrics.get(), kind=CONTENT_TYPE)
            case "no":
                return Response(await self._metrics_without_nodes.get(), kind=CONTENT_TYPE)
            case _:
                return Response("nodes must be yes or no\n", 400)

    async def _exposition(self, nodes: bool) -> list[bytes]:
        opened = await self._operator.open_connections()
        counters = await self._operator.counters()
        local = self._operator.local_status()
        flows = self._operator.flows
        snapshot = MetricsInput(
            state=self._operator.state,
            local=local,
            counters=counters,
            actions=self._actions,
            refused={port: refusals.count for port, refusals in self._refusals.items()},
            ready=not local.not_ready_reasons,
            killed=flows.killed,
            certificate_ends_s=self._credentials.valid_until.timestamp() if self._credentials else None,
            ended=flows.ended,
            awaiting_reset=flows.awaiting_reset,
            opened=opened,
        )
        return await exposition(collect_metrics(snapshot, nodes))

    async def _readyz(self, request: Request) -> Response:
        local = self._operator.local_status()
        ready = "ready" if local.consensus.quorum else "ready, without a quorum: forwarding continues"
        # It stays ready while no other load balancer is known to do better.
        if fault := local.consensus.disk or local.consensus.diverged:
            ready = f"{ready}, but {fault}"
        reasons = [with_manual_paths(reason) for reason in local.not_ready_reasons]
        return readiness(concealed_data(reasons, with_clients=False), ready)


def _may_see_clients(request: Request) -> bool:
    """Return whether a visitor may learn the addresses of clients. That needs a certificate, even on loopback."""
    return request.who is not None and request.who.role in NOT_NODES
