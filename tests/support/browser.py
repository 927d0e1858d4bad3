"""Controls a real Chromium with the DevTools protocol over two pipes, without a driver in between.

The pipes are the browser's file descriptors 3 and 4, and each message ends with a zero byte. Every call has a timeout.
"""

import asyncio
import base64
import fcntl
import itertools
import json
import os
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from tests.support.timeouts import WAIT_S, eventually

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
MAX_MESSAGE_BYTES = 64 * 1024 * 1024
FIRST_FREE = 10  # Our ends of the pipes start here, so that they cannot collide with 3 and 4.
OPTIONS = (
    "--headless=new",
    "--remote-debugging-pipe",
    "--no-sandbox",  # The tests run as root.
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--disable-extensions",
    "--disable-background-networking",
    "--disable-component-update",
    "--no-first-run",
    "--hide-scrollbars",
)
# The page polls four times as often, but keeps its longer time limit for a response.
FAST_TIMERS_SCRIPT = "const wait = setTimeout; window.setTimeout = (what, ms) => wait(what, ms > 2000 ? ms : ms / 4);"
KEYS = {"Tab": 9, "Enter": 13, "Escape": 27}


class Page:
    """A Page is one browser tab.

    `asked` lists the URLs that it requested. `complaints` lists its console output and its uncaught errors.
    """

    def __init__(self, reader: asyncio.StreamReader, to_browser: int) -> None:
        self._reader = reader
        self._to_browser = to_browser
        self._numbers = itertools.count(1)
        self._answers: dict[int, asyncio.Future[dict[str, Any]]] = {}
        self._tab: dict[str, str] = {}
        self.asked: list[str] = []
        self.complaints: list[str] = []

    async def listen(self) -> None:
        while True:
            message = json.loads((await self._reader.readuntil(b"\0"))[:-1])
            if "id" in message:
                self._answers.pop(message["id"]).set_result(message)
            elif message["method"] == "Network.requestWillBeSent":
                self.asked.append(message["params"]["request"]["url"])
            elif message["method"] in ("Runtime.exceptionThrown", "Runtime.consoleAPICalled", "Log.entryAdded"):
                self.complaints.append(json.dumps(message["params"]))

    async def call(self, method: str, **params: object) -> dict[str, Any]:
        number = next(self._numbers)
        self._answers[number] = asyncio.get_running_loop().create_future()
        message = {"id": number, "method": method, "params": params, **self._tab}
        os.write(self._to_browser, json.dumps(message).encode() + b"\0")
        async with asyncio.timeout(WAIT_S):
            answer = await self._answers[number]
        if "error" in answer:
            raise RuntimeError(f"{method}: {answer['error']}")
        return dict(answer["result"])

    async def open_tab(self) -> None:
        target = (await self.call("Target.createTarget", url="about:blank"))["targetId"]
        session = (await self.call("Target.attachToTarget", targetId=target, flatten=True))["sessionId"]
        self._tab = {"sessionId": session}
        for part in ("Page", "Network", "Runtime", "Log"):
            await self.call(f"{part}.enable")
        await self.call("Page.addScriptToEvaluateOnNewDocument", source=FAST_TIMERS_SCRIPT)

    async def open(self, url: str, width: int, height: int, phone: bool = False, dark: bool = False) -> None:
        await self.show_on(width, height, phone, dark)
        await self.call("Page.navigate", url=url)

    async def show_on(self, width: int, height: int, phone: bool = False, dark: bool = False) -> None:
        """Change the screen without loading the page again."""
        size = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": phone}
        await self.call("Emulation.setDeviceMetricsOverride", **size)
        theme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        await self.call("Emulation.setEmulatedMedia", features=[theme])

    async def value(self, expression: str) -> Any:
        reply = await self.call("Runtime.evaluate", expression=expression, returnByValue=True, awaitPromise=True)
        if "exceptionDetails" in reply:
            raise RuntimeError(f"{expression}: {reply['exceptionDetails']}")
        return reply["result"].get("value")

    async def until(self, expression: str) -> None:
        """Wait until a JavaScript expression is true."""
        await eventually(lambda: self.value(expression), expression)

    async def press(self, *keys: str) -> None:
        for key in keys:
            about = {"key": key, "code": key, "windowsVirtualKeyCode": KEYS[key]}
            text = {"text": "\r"} if key == "Enter" else {}
            await self.call("Input.dispatchKeyEvent", type="keyDown", **about, **text)
            await self.call("Input.dispatchKeyEvent", type="keyUp", **about)

    async def write(self, text: str) -> None:
        await self.call("Input.insertText", text=text)

    async def picture(self, whole: bool = True) -> bytes:
        """Return a screenshot as PNG. With `whole`, it includes the part of the page below the viewport."""
        shot = await self.call("Page.captureScreenshot", format="png", captureBeyondViewport=whole)
        return base64.b64decode(shot["data"])


@asynccontextmanager
async def chromium(folder: Path) -> AsyncIterator[Page]:
    """Start Chromium with its profile in `folder`, and yield a tab."""
    browser_in, to_browser = _pipe()
    from_browser, browser_out = _pipe()
    command = f'exec "$@" 3<&{browser_in} 4>&{browser_out}'
    program = await asyncio.create_subprocess_exec(
        "bash",
        "-c",
        command,
        "bash",
        str(CHROMIUM),
        *OPTIONS,
        f"--user-data-dir={folder}",
        pass_fds=(browser_in, browser_out),
        stderr=asyncio.subprocess.DEVNULL,
    )
    os.close(browser_in)
    os.close(browser_out)
    reader = asyncio.StreamReader(limit=MAX_MESSAGE_BYTES)
    protocol = asyncio.StreamReaderProtocol(reader)
    transport, _ = await asyncio.get_running_loop().connect_read_pipe(lambda: protocol, os.fdopen(from_browser, "rb"))
    page = Page(reader, to_browser)
    listening = asyncio.create_task(page.listen())
    try:
        await page.open_tab()
        yield page
    finally:
        listening.cancel()
        transport.close()
        os.close(to_browser)
        program.kill()
        await program.wait()


def _pipe() -> tuple[int, int]:
    low = os.pipe()
    ends = [fcntl.fcntl(end, fcntl.F_DUPFD_CLOEXEC, FIRST_FREE) for end in low]
    for end in low:
        os.close(end)
    return ends[0], ends[1]
