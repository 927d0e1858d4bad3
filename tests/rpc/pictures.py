"""Takes the screenshots of the status page for docs/MONITORING.md: `python -m tests.rpc.pictures docs/pictures`.

They show the real page in Chromium, after a minute of traffic.
"""

import asyncio
import sys
import tempfile
from dataclasses import replace
from pathlib import Path

from gale.core.services.service import Member, Service
from gale.core.state import NodeInfo
from tests.rpc.page import DNS, SHARED, THIRD, WEB, connect, shown, text

WATCHED_S = 60
DATABASE = (Member("web-1"), Member("web-2", priority=1), Member("web-3", priority=2))
SERVICES = (
    replace(WEB, addresses=("203.0.113.10",)),
    replace(DNS, addresses=("203.0.113.53",), nodes=(Member("web-1"), Member("web-2"))),
    Service("postgres", 5432, 5432, ("203.0.113.11",), nodes=DATABASE),
    Service("smtp", 25, 25, ("203.0.113.25",), nodes=(Member("web-2"), Member("web-3"))),
)


async def draw(into: Path) -> None:
    with tempfile.TemporaryDirectory() as folder:
        async with shown(Path(folder), True, replace(SHARED, services=SERVICES)) as (box, page, url):
            box.consensus.connected |= {THIRD}
            box.dataplane.attachments = {"eth0": "native", "eth1": "native"}
            box.gate.check(NodeInfo("web-4", "192.168.1.14"), serving=False, reason="GET /health says 503")
            for node, count in (("web-1", 1_412), ("web-2", 1_388), ("web-3", 1_405)):
                connect(box, "web", node, count)
            connect(box, "postgres", "web-1", 64)
            connect(box, "smtp", "web-2", 9)
            await page.open(url, 1100, 610)
            await asyncio.sleep(WATCHED_S)
            await page.until(f"{text('#service-rows')}.includes('Mbit/s')")
            (into / "page.png").write_bytes(await page.picture(whole=False))
            await page.show_on(390, 844, phone=True, dark=True)
            (into / "page-phone.png").write_bytes(await page.picture(whole=False))
            await page.value("document.querySelector('#nodes').scrollIntoView()")
            (into / "page-phone-nodes.png").write_bytes(await page.picture(whole=False))


if __name__ == "__main__":
    asyncio.run(draw(Path(sys.argv[1])))
