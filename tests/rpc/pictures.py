"""Takes the screenshots of the status page for docs/MONITORING.md: `python -m tests.rpc.pictures docs/pictures`.

They show the real page in Chromium, after a minute of traffic.
"""

import asyncio
import sys
import tempfile
from pathlib import Path

from gale import __version__
from gale.core.commands import Announce
from gale.core.state import NodeInfo
from tests.rpc.page import SECOND, SHARED, THIRD, shown, text

WATCHED_S = 60


async def draw(into: Path) -> None:
    with tempfile.TemporaryDirectory() as folder:
        async with shown(Path(folder), rights=True) as (box, page, url):
            for other in (SECOND, THIRD):  # The tests' cluster has older versions, which would confuse a reader.
                await box.consensus.propose(Announce(0, other, "127.0.0.1:1", __version__, SHARED, False, False))
            box.dataplane.attachments = {"eth0": "native", "eth1": "native"}
            box.gate.check(NodeInfo("web-4", "192.168.1.14"), serving=False, reason="GET /health says 503")
            await page.open(url, 1000, 940)
            await page.until(f"{text('#services')}.includes('bit/s')")
            await asyncio.sleep(WATCHED_S)
            await page.until(f"{text('#services')}.includes('Mbit/s')")
            (into / "page.png").write_bytes(await page.picture(whole=False))
            await page.open(url, 390, 844, phone=True, dark=True)
            await page.until(f"{text('#services')}.includes('bit/s')")
            (into / "page-phone.png").write_bytes(await page.picture(whole=False))
            await page.value("document.querySelector('#nodes').scrollIntoView()")
            (into / "page-phone-nodes.png").write_bytes(await page.picture(whole=False))


if __name__ == "__main__":
    asyncio.run(draw(Path(sys.argv[1])))
