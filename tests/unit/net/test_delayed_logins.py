"""Tests that the MySQL check distinguishes a delayed login from a hung server. e2e/servers has the real MySQL."""

import asyncio
from contextlib import ExitStack, suppress

import pytest

from gale.core.config.check import Check
from gale.core.health.checks.causes import shows_life
from gale.net import probe as probing
from tests.support.timeouts import WAIT_S

GREETING = b"\x20\0\0\0\x0a8.4.0\0" + bytes(25)
DENIED = b"\x16\0\0\2\xff\x15\x04#28000Access denied"


@pytest.mark.thorough("waits for timeouts")
@pytest.mark.parametrize("user", ["", "watch"])
async def test_a_server_that_only_greets_fails_although_it_has_delayed_logins(
    user: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(probing, "LOGIN_PATIENCE_S", 2)
    logins, hangs = [], False

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connections.callback(writer.close)
        with suppress(OSError):
            writer.write(GREETING)
            if login := await reader.read(1_000):
                logins.append(login)
            if b"gale-" in login and not hangs:
                writer.write(DENIED)

    with ExitStack() as connections:
        server = await asyncio.start_server(serve, probing.HERE, 0)
        connections.callback(server.close)
        check = Check(tcp=server.sockets[0].getsockname()[1], protocol="mysql", user=user)
        (delayed,) = {(await probing.probe(check, 0.5)).problem for _ in range(5)}
        assert shows_life(delayed) if user else not delayed
        assert len(logins) == 2
        hangs = True
        async with asyncio.timeout(3 * WAIT_S):
            while (problem := (await probing.probe(check, 0.5)).problem) == delayed:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        assert problem == (await probing.probe(check, 0.5)).problem == "no answer within 0.5 s"
