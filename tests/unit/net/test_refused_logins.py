"""Tests what the PostgreSQL check learns from a refused login. e2e/servers has the real PostgreSQL."""

import asyncio
import socket
from contextlib import closing

from gale.core.config.check import Check
from gale.net.probe import HERE, Result, probe
from gale.net.source_ports import SourcePorts
from tests.support.timeouts import WAIT_S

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
