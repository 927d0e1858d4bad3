"""Provides a small cluster, and shows its status page in a browser."""

import asyncio
import math
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from gale import __version__
from gale.core.config.service import Member
from gale.core.config.shared_config import FloatingAddress, HealthPolicy, Service, SharedConfig
from gale.core.replication.log_limits import announced
from gale.core.state.cluster_state import NodeInfo
from gale.core.status.traffic import POINTS, STEP_MS, TrafficRecord
from gale.core.steps import at_once
from gale.errors import RemoteError
from gale.net.identities import Identity, Role
from gale.rpc.fanout import Fanout
from gale.rpc.management.status import local_status
from gale.rpc.v1 import api_pb2 as pb
from gale.types import Counters, Flow, Traffic
from gale.web.http import Request, Response
from gale.web.site import Site
from tests.rpc.box import Box, load_balancer
from tests.rpc.floating import assign, grant_lease
from tests.rpc.web import served
from tests.support.browser import Page, chromium
from tests.support.timeouts import eventually

ME, SECOND, THIRD = (f"192.168.1.{last}:9090" for last in (2, 3, 4))
WEB, DNS = Service("web", 80, 8080, mode="l4"), Service("dns", 53, 53, protocols=("udp",), mode="l3")
SHARED = SharedConfig(HealthPolicy(2, 3_600_000), (WEB, DNS))
PAIR = replace(
    SHARED,
    services=(replace(WEB, addresses=("203.0.113.10",)),),
    floating=(FloatingAddress(("203.0.113.10",), ("192.168.1.110",)),),
)
OPERATOR = Identity(Role.OPERATOR, "anna")
HOSTILE = "<img src=x onerror=alert(1)>"


def many_services(count: int) -> SharedConfig:
    """Return `count` services. Three have long or unusual values, and the others are called shop-3 and so on."""
    unusual = (
        Service(
            "x" * 64,
            443,
            443,
            ("2001:db8:1234:5678:9abc:def0:1234:5678",),
            ports=("8000-8100",),
            server_names=("*.wild.example", *(f"{'long' * 15}{number}.example" for number in range(5))),
            nodes=(Member("web-1"),),
        ),
        Service("only-on-web-4", 25, 25, ("203.0.113.200",), nodes=(Member("web-4"),)),
        Service(
            "with-backup",
            5432,
            5432,
            balance="least_connections",
            nodes=(Member("web-1"), Member("web-2", backup=True), Member("web-4")),
        ),
    )
    members = (Member("web-1"), Member("web-2"))
    shops = (
        Service(f"shop-{number}", 10_000 + number, 80, (f"203.0.113.{number % 199 + 1}",), nodes=members)
        for number in range(3, count)
    )
    return replace(SHARED, services=(*unusual, *shops))


def connect(box: Box, service: str, node: str, count: int, state: str = "established") -> None:
    """Put flows into the flow table."""
    number = box.consensus.state.nodes[node].number
    box.dataplane.flows.all += [Flow("198.51.100.7", 1, "tcp", service, "", 80, number, 1, state, 0)] * count


@asynccontextmanager
async def cluster(shared: SharedConfig = SHARED, peers: tuple[str, ...] = (SECOND, THIRD)) -> AsyncIterator[Box]:
    """Yield a cluster of three load balancers and four nodes. The third load balancer and the fourth node are down.

    With SHARED, the other load balancers run an old version. Any other configuration goes through the log.
    """
    version = "0.2.0" if shared is SHARED else __version__
    async with load_balancer((ME,), ME, shared, configures=shared is not SHARED) as box:
        await eventually(lambda: len(box.consensus.state.shared.services) == len(shared.services))
        if shared.floating:
            await assign(box, ME)
            grant_lease(box, 3_600_000)
            await eventually(lambda: bool(box.controller.local_status().leases))
        for other in peers:
            await box.add_peer(version, other, shared=announced(shared, ()))
        box.consensus.connected = frozenset({ME, SECOND})
        nodes = [NodeInfo(f"web-{number}", f"192.168.1.{10 + number}", reports_to=1) for number in range(1, 5)]
        for info in nodes:
            await eventually(partial(routes, box, info))
        box.gate.check(nodes[3], serving=False, reason=f"GET / says 503 {HOSTILE}")
        await eventually(lambda: box.phase("web-4") == "failed")
        yield box


def routes(box: Box, info: NodeInfo) -> bool:
    """Send another check for the node, and return whether it now receives traffic."""
    return box.gate.check(info, serving=True).phase == "routing"


def forward(box: Box, times: int, drops: int = 2) -> None:
    """Set the kernel's counters to `times` rounds of traffic."""
    nodes = {
        1: Traffic(900 * times, 540_000 * times, 800 * times, 9_000_000 * times, 80 * times),
        2: Traffic(100 * times),
    }
    service = {"web": Traffic(1_000 * times, 600_000 * times, 900 * times, 11_000_000 * times, 100 * times)}
    for number, name in enumerate(box.consensus.state.shared.by_name, 1):
        if name not in ("web", "dns", "only-on-web-4"):
            service[name] = Traffic(*(number * times * size for size in (10, 2_000, 9, 30_000, 1)))
    verdicts = {"forwarded": 900 * times, "opened": 100 * times, "returned": 900 * times, "no_room": drops * times}
    box.dataplane.counted = Counters(verdicts, service, nodes)


def record_hour(box: Box) -> None:
    """Give the load balancer the history of an hour in which each service's traffic rises and falls."""
    record, now_ms = TrafficRecord(), box.controller.clock.monotonic_ms() - box.controller.clock.wall_ms() % STEP_MS
    counted, counts = box.dataplane.counted, dict[str, tuple[int, int]]()
    forward(box, 30 * 30)
    for step in range(-POINTS, 1):
        for phase, (name, usual) in enumerate(box.dataplane.counted.services.items()):
            share = 1 + 0.25 * math.sin(step / 14 + 2 * phase) + 0.06 * math.sin(step / (2.1 + phase))
            inbound, outbound = counts.get(name, (0, 0))
            counts[name] = inbound + int(share * usual.in_bytes), outbound + int(share * usual.out_bytes)
        at_once(record.add(dict(counts), now_ms + step * STEP_MS))
    box.dataplane.counted, box.operator.statistics.traffic = counted, record


class IdlePeers(Fanout):
    """IdlePeers answers for the other load balancers. Those that are connected are standbys without traffic."""

    def __init__(self, box: Box, peers: tuple[str, ...], host_names: dict[str, str] | None = None) -> None:
        super().__init__(box.operator, (ME, *peers), 1)
        self._box, self._peers, self._host_names = box, peers, host_names or {}

    def _answers(self, answer: Callable[[str], Any]) -> dict[str, Any]:
        connected = self._box.consensus.connected
        return {peer: answer(peer) if peer in connected else RemoteError("no connection") for peer in self._peers}

    async def local_statuses(self) -> dict[str, Any]:
        own = local_status(self._box.operator.local_status())
        own.host_names.update(self._host_names)
        own.leases.clear()
        return self._answers(lambda _: own)

    async def ask_others(self, fetch: object) -> dict[str, Any]:
        idle: dict[str, Any] = {
            "time_ms": round(1_000 * time.monotonic()),
            "open_by_service": dict.fromkeys(self._box.consensus.state.shared.by_name, 0),
            "history_ages_ms": self._box.operator.statistics.history(()).ages_ms,
        }
        return self._answers(lambda peer: pb.GetCountersResponse(load_balancers=[pb.Counters(address=peer, **idle)]))


@asynccontextmanager
async def shown(
    folder: Path,
    rights: bool,
    shared: SharedConfig = SHARED,
    host_names: dict[str, str] | None = None,
    peers: tuple[str, ...] = (SECOND, THIRD),
    drops: int = 2,
) -> AsyncIterator[tuple[Box, Page, str]]:
    """Yield a cluster under traffic, a Chromium page, and the URL of the status page.

    With `rights`, requests are treated as if they had an operator's certificate. Chromium only sends a real one after
    asking a person.
    """
    async with cluster(shared, peers) as box:
        site = Site(box.operator, {}, own_addresses=lambda: ("192.0.2.2",), fanout=IdlePeers(box, peers, host_names))

        async def answer(request: Request) -> Response:
            if not rights:
                return await site.answer(request)
            secure = request.headers.get("origin", "").replace("http:", "https:")
            return await site.answer(replace(request, who=OPERATOR, headers={**request.headers, "origin": secure}))

        async def traffic() -> None:
            started_s = time.monotonic()
            while True:
                age_s = time.monotonic() - started_s
                forward(box, int(20 * age_s + 60 * math.sin(age_s / 9) + 12 * math.sin(age_s / 2.3)), drops)
                await asyncio.sleep(0.1)

        busy = asyncio.create_task(traffic())
        try:
            async with served(answer) as server, chromium(folder / "chromium") as page:
                yield box, page, f"http://127.0.0.1:{server.port}/"
        finally:
            busy.cancel()


def text(selector: str) -> str:
    """Return JavaScript that evaluates to an element's text, or to an empty string while there is no such element."""
    return f"(document.querySelector('{selector}')?.textContent ?? '')"
