"""Provides a small cluster, and shows its status page in a browser."""

import asyncio
import math
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

from gale import __version__
from gale.core.config.service import Member
from gale.core.config.shared_config import HealthPolicy, Service, SharedConfig
from gale.core.replication.log_limits import announced
from gale.core.state.cluster_state import NodeInfo
from gale.core.state.commands import Announce
from gale.errors import RemoteError
from gale.log import Refusals
from gale.net.identities import Identity, Role
from gale.rpc.management.status import Answers, local_status
from gale.types import Counters, Flow, Traffic
from gale.web.http import Request, Response
from gale.web.server import create_listeners, start_listeners
from gale.web.site import Site
from tests.rpc.box import Box, load_balancer
from tests.support.browser import Page, chromium
from tests.support.ports import free_addresses
from tests.support.timeouts import eventually

ME, SECOND, THIRD = (f"192.168.1.{last}:9090" for last in (2, 3, 4))
WEB, DNS = Service("web", 80, 8080, mode="l4"), Service("dns", 53, 53, protocols=("udp",), mode="l3")
SHARED = SharedConfig(HealthPolicy(2, 3_600_000), (WEB, DNS))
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
async def cluster(shared: SharedConfig = SHARED) -> AsyncIterator[Box]:
    """Yield a cluster of three load balancers and four nodes. The third load balancer and the fourth node are down.

    With SHARED, the other load balancers run an old version. Any other configuration goes through the log.
    """
    version = "0.2.0" if shared is SHARED else __version__
    async with load_balancer((ME,), ME, shared, configures=shared is not SHARED) as box:
        await eventually(lambda: len(box.consensus.state.shared.services) == len(shared.services))
        for other in (SECOND, THIRD):
            await box.consensus.propose(Announce(0, other, "127.0.0.1:1", version, announced(shared, ()), False, False))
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


def forward(box: Box, times: int) -> None:
    """Set the kernel's counters to `times` rounds of traffic."""
    nodes = {
        1: Traffic(900 * times, 540_000 * times, 800 * times, 9_000_000 * times, 80 * times),
        2: Traffic(100 * times),
    }
    service = {"web": Traffic(1_000 * times, 600_000 * times, 900 * times, 11_000_000 * times, 100 * times)}
    for number, name in enumerate(box.consensus.state.shared.by_name, 1):
        if name not in ("web", "dns", "only-on-web-4"):
            service[name] = Traffic(*(number * times * size for size in (10, 2_000, 9, 30_000, 1)))
    verdicts = {"forwarded": 900 * times, "opened": 100 * times, "returned": 900 * times, "no_room": 2 * times}
    box.dataplane.counted = Counters(verdicts, service, nodes)


@asynccontextmanager
async def shown(
    folder: Path, rights: bool, shared: SharedConfig = SHARED, host_names: dict[str, str] | None = None
) -> AsyncIterator[tuple[Box, Page, str]]:
    """Yield a cluster under traffic, a Chromium page, and the URL of the status page.

    With `rights`, requests are treated as if they had an operator's certificate. Chromium only sends a real one after
    asking a person.
    """
    port = int(free_addresses(1)[0].rpartition(":")[2])
    async with cluster(shared) as box:

        async def ask_peers() -> Answers:
            own, down = local_status(box.operator.local_status()), RemoteError("no connection")
            own.host_names.update(host_names or {})
            return {peer: own if peer in box.consensus.connected else down for peer in (SECOND, THIRD)}

        site = Site(box.operator, {}, own_addresses=lambda: ("192.0.2.2",), ask_peers=ask_peers)

        async def answer(request: Request) -> Response:
            if not rights:
                return await site.answer(request)
            secure = request.headers.get("origin", "").replace("http:", "https:")
            return await site.answer(replace(request, who=OPERATOR, headers={**request.headers, "origin": secure}))

        async def traffic() -> None:
            started_s = time.monotonic()
            while True:
                age_s = time.monotonic() - started_s
                forward(box, int(20 * age_s + 60 * math.sin(age_s / 9) + 12 * math.sin(age_s / 2.3)))
                await asyncio.sleep(0.1)

        (listener,) = create_listeners(["127.0.0.1"], port, Refusals("web connection refused"), None)
        start_listeners([listener], answer)
        busy = asyncio.create_task(traffic())
        try:
            async with chromium(folder / "chromium") as page:
                yield box, page, f"http://127.0.0.1:{port}/"
        finally:
            busy.cancel()
            listener.close()


def text(selector: str) -> str:
    """Return JavaScript that evaluates to an element's text, or to an empty string while there is no such element."""
    return f"(document.querySelector('{selector}')?.textContent ?? '')"
