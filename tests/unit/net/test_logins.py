"""Tests what the checks of databases learn from delayed and refused logins. e2e/servers has the real databases."""

import asyncio
import socket
from contextlib import ExitStack, closing, suppress

import pytest

from gale.core.config.check import Check
from gale.core.health.checks.causes import shows_life
from gale.net.probe import HERE, Result, probe
from gale.net.source_ports import SourcePorts
from tests.support.timeouts import WAIT_S

GREETING = b"\x20\0\0\0\x0a8.4.0\0" + bytes(25)
DENIED = b"\x16\0\0\2\xff\x15\x04#28000Access denied"


@pytest.mark.thorough("waits for timeouts")
@pytest.mark.parametrize("user", ["", "watch"])
async def test_a_server_that_only_greets_fails_although_it_has_delayed_logins(
    user: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gale.net.probe.LOGIN_PATIENCE_S", 2)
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
        server = await asyncio.start_server(serve, HERE, 0)
        connections.callback(server.close)
        check = Check(tcp=server.sockets[0].getsockname()[1], protocol="mysql", user=user)
        (delayed,) = {(await probe(check, 0.5)).problem for _ in range(5)}
        assert shows_life(delayed) if user else not delayed
        assert len(logins) == 2
        hangs = True
        async with asyncio.timeout(3 * WAIT_S):
            while (problem := (await probe(check, 0.5)).problem) == delayed:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        assert problem == (await probe(check, 0.5)).problem == "no answer within 0.5 s"


ASKS_FOR_PASSWORD = b"R\0\0\0\x08\0\0\0\x03"
NO_ENTRY = b"E\0\0\0\x40SFATAL\0C28000\0Mno pg_hba.conf entry, no encryption\0\0"


class AnyPort(SourcePorts):
    """AnyPort needs no privileges."""

    def bind(self, connection: socket.socket) -> None:
        connection.bind((self.address, 0))


async def test_a_refusal_of_one_source_is_noticed_and_does_not_change_the_checks_from_another() -> None:
    asked_for_tls = set[str]()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            source = writer.get_extra_info("peername")[0]
            if len(await reader.read(1_000)) == 8:
                asked_for_tls.add(source)
                writer.write(b"N")
                await reader.read(1_000)
            writer.write(ASKS_FOR_PASSWORD if source == HERE else NO_ENTRY)

    async with await asyncio.start_server(serve, HERE, 0) as server:
        check = Check(tcp=server.sockets[0].getsockname()[1], protocol="postgresql")
        refused, accepted = [await probe(check, WAIT_S, HERE, AnyPort(source)) for source in ("127.0.0.2", HERE)]
    assert refused == accepted == Result()
    assert (refused.refusal, accepted.refusal) == ('the login is refused: "no pg_hba.conf entry, no encryption"', "")
    assert asked_for_tls == {"127.0.0.2"}
