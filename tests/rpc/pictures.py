"""Takes the screenshots of the status page for the README and the manual: `python -m tests.rpc.pictures docs`.

They show the real page in Chromium, after a minute of traffic.
"""

import asyncio
import sys
import tempfile
from dataclasses import replace
from pathlib import Path

from gale.core.config.service import Member, Service
from gale.core.state.cluster_state import NodeInfo
from tests.rpc.page import DNS, ME, SECOND, SHARED, THIRD, WEB, connect, shown, text

WATCHED_S = 60
HOST_NAMES = {ME: "lb-0", SECOND: "lb-1", THIRD: "lb-2"}
DATABASE = (Member("web-1"), Member("web-2", priority=1), Member("web-3", priority=2))
SERVICES = (
    replace(WEB, addresses=("203.0.113.10",)),
    replace(DNS, addresses=("203.0.113.53",), nodes=(Member("web-1"), Member("web-2"))),
    Service("postgres", 5432, 5432, ("203.0.113.11",), nodes=DATABASE),
    Service("smtp", 25, 25, ("203.0.113.25",), nodes=(Member("web-2"), Member("web-3"))),
)


async def draw(into: Path) -> None:
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        async with shown(Path(folder), True, replace(SHARED, services=SERVICES), HOST_NAMES) as (box, page, url):
            box.consensus.connected |= {THIRD}
            box.dataplane.attachments = {"eth0": "native", "eth1": "native"}
            box.gate.check(NodeInfo("web-4", "192.168.1.14"), serving=False, reason="GET /health says 503")
            for node, count in (("web-1", 1_412), ("web-2", 1_388), ("web-3", 1_405)):
                connect(box, "web", node, count)
            connect(box, "postgres", "web-1", 64)
            connect(box, "smtp", "web-2", 9)
            await page.open(url, 1100, 598)
            await asyncio.sleep(WATCHED_S)
            await page.until(f"{text('#service-rows')}.includes('Mbit/s')")
            (into / "status-page.png").write_bytes(await page.picture(whole=False))
            await page.show_on(390, 844, phone=True, dark=True)
            (into / "pictures/page-phone.png").write_bytes(await page.picture(whole=False))
            await page.value("document.querySelector('#nodes').scrollIntoView()")
            (into / "pictures/page-phone-nodes.png").write_bytes(await page.picture(whole=False))


if __name__ == "__main__":
    asyncio.run(draw(Path(sys.argv[1])))
