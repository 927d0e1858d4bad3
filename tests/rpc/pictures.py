"""Takes the screenshots of the status page for the README and the manual: `python -m tests.rpc.pictures docs`.

They show the real page in Chromium, with a pair of load balancers and sample traffic.
"""

import asyncio
import sys
import tempfile
from dataclasses import replace
from pathlib import Path

from gale.core.config.service import Member, Service
from gale.core.state.cluster_state import NodeInfo
from tests.rpc.page import ME, PAIR, SECOND, connect, record_hour, routes, shown, text
from tests.support.timeouts import eventually

HOST_NAMES = {ME: "lb-0", SECOND: "lb-1"}
ADDRESSES = PAIR.services[0].addresses
SERVICES = (
    *PAIR.services,
    Service("postgres", 5432, 5432, ADDRESSES, nodes=(Member("web-1"), Member("web-2", priority=1))),
    Service("smtp", 25, 25, ADDRESSES, nodes=(Member("web-2"), Member("web-3"))),
)


async def draw(into: Path) -> None:
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        shared = replace(PAIR, services=SERVICES)
        async with shown(Path(folder), True, shared, HOST_NAMES, (SECOND,), drops=0) as (box, page, url):
            box.dataplane.attachments = {"eth0": "native", "eth1": "native"}
            await eventually(lambda: routes(box, NodeInfo("web-4", "192.168.1.14", reports_to=1)))
            for node, count in (("web-1", 1_412), ("web-2", 1_388), ("web-3", 1_405), ("web-4", 1_397)):
                connect(box, "web", node, count)
            connect(box, "postgres", "web-1", 64)
            connect(box, "smtp", "web-2", 9)
            record_hour(box)
            await page.open(url, 1100, 586)
            await page.until(f"{text('#service-rows')}.includes('Mbit/s') && {text('#chart-head')}.includes('min')")
            (into / "status-page.png").write_bytes(await page.picture(whole=False))
            await page.show_on(390, 844, phone=True, dark=True)
            (into / "pictures/page-phone.png").write_bytes(await page.picture(whole=False))
            await page.value("document.querySelector('#nodes').scrollIntoView()")
            (into / "pictures/page-phone-nodes.png").write_bytes(await page.picture(whole=False))


if __name__ == "__main__":
    asyncio.run(draw(Path(sys.argv[1])))
