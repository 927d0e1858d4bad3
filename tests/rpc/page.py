"""Provides a small cluster, and shows its status page in a browser."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

from gale.core.commands import Announce
from gale.core.shared_config import HealthPolicy, Service, SharedConfig
from gale.core.state import NodeInfo
from gale.log import Refusals
from gale.net.tls import Identity, Role
from gale.types import Counters, Traffic
from gale.web.http import Request, Response
from gale.web.server import create_listeners, start_listeners
from gale.web.site import Site
from tests.browser import Page, chromium
from tests.raft.trio import free_addresses
from tests.rpc.box import Box, load_balancer
from tests.timeouts import eventually

ME, SECOND, THIRD = (f"192.168.1.{last}:9090" for last in (2, 3, 4))
WEB, DNS = Service("web", 80, 8080, mode="l4"), Service("dns", 53, 53, protocols=("udp",), mode="l3")
SHARED = SharedConfig(HealthPolicy(2, 3_600_000), (WEB, DNS))
OPERATOR = Identity(Role.OPERATOR, "anna")
HOSTILE = "<img src=x onerror=alert(1)>"


@asynccontextmanager
async def cluster() -> AsyncIterator[Box]:
    """Yield a cluster of three load balancers and four nodes. The third load balancer and the fourth node are down."""
    async with load_balancer((ME,), ME, SHARED) as box:
        for other in (SECOND, THIRD):
            await box.consensus.propose(Announce(0, other, "127.0.0.1:1", "0.2.0", SHARED, False, False))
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
    verdicts = {"forwarded": 900 * times, "opened": 100 * times, "returned": 900 * times, "no_room": 2 * times}
    box.dataplane.counted = Counters(verdicts, service, nodes)


@asynccontextmanager
async def shown(folder: Path, rights: bool) -> AsyncIterator[tuple[Box, Page, str]]:
    """Yield a cluster under traffic, a Chromium page, and the URL of the status page.

    With `rights`, requests are treated as if they had an operator's certificate. Chromium only sends a real one after
    asking a person.
    """
    port = int(free_addresses(1)[0].rpartition(":")[2])
    async with cluster() as box:
        site = Site(box.operator, {})

        async def answer(request: Request) -> Response:
            if not rights:
                return await site.answer(request)
            secure = request.headers.get("origin", "").replace("http:", "https:")
            return await site.answer(replace(request, who=OPERATOR, headers={**request.headers, "origin": secure}))

        async def traffic() -> None:
            for times in range(1_000_000):
                forward(box, 3 * times + (times % 7) * times // 50)
                await asyncio.sleep(0.5)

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
