"""Runs a load balancer's HTTP server on loopback, for tests."""

import asyncio
import json
import ssl
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from typing import Any

from gale.net.tls import Credentials
from gale.runtime.log import Refusals
from gale.web.http import Handler, Request
from gale.web.server import create_listeners, resolve_web_addresses, start_listeners
from gale.web.site import Site
from tests.rpc.box import Box
from tests.support.ports import free_port
from tests.support.timeouts import WAIT_S

OTHER = "127.0.0.2"
"""This address acts as the private one. gale does not treat it as its loopback address."""


@dataclass
class Shown:
    """Shown is a running HTTP server, with methods that send it requests."""

    port: int
    refusals: Refusals

    async def get(self, target: str, method: str = "GET") -> tuple[int, dict[str, str], str]:
        return await self.ask(f"{method} {target} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")

    async def ask(
        self, request: str, address: str = "127.0.0.1", context: ssl.SSLContext | None = None
    ) -> tuple[int, dict[str, str], str]:
        reader, writer = await asyncio.open_connection(address, self.port, ssl=context)
        try:
            writer.write(request.encode())
            async with asyncio.timeout(WAIT_S):
                head, _, body = (await reader.read(-1)).decode().partition("\r\n\r\n")
        finally:
            writer.transport.abort()
        first, *fields = head.split("\r\n")
        headers = dict(field.split(": ", 1) for field in fields)
        return int(first.split()[1]), headers, body


@asynccontextmanager
async def served(
    answer: Handler, credentials: Credentials | None = None, refusals: Refusals | None = None
) -> AsyncIterator[Shown]:
    server = Shown(free_port(), refusals or Refusals("web connection refused"))
    listeners = list(create_listeners(resolve_web_addresses(OTHER, OTHER), server.port, server.refusals, credentials))
    start_listeners(listeners, answer, ["lb-0.example"])
    try:
        yield server
    finally:
        for listener in listeners:
            listener.close()


def shown(box: Box, credentials: Credentials | None = None) -> AbstractAsyncContextManager[Shown]:
    refusals = Refusals("web connection refused")
    return served(Site(box.operator, {"web": refusals}, credentials).answer, credentials, refusals)


async def json_at(site: Site, path: str = "/page.json", **query: str) -> Any:
    return json.loads(b"".join((await site.answer(Request("GET", path, query))).pieces))
