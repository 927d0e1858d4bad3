"""Tests that calls between load balancers share a connection for a short time."""

import asyncio

import pytest

from gale.core.text.host_port import split_host_port
from gale.errors import NoAnswerError
from gale.rpc import client
from gale.rpc.client import KeptChannels, Server, fetch_local_status
from gale.rpc.source_address import copy_stream
from tests.rpc.box import load_balancer
from tests.support.ports import free_port
from tests.support.timeouts import WAIT_S, eventually


async def test_a_connection_is_reused_until_it_is_old_or_broken(monkeypatch: pytest.MonkeyPatch) -> None:
    connections = []

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connections.append(writer)
        answers, requests = await asyncio.open_connection(*split_host_port(box.api.address))
        await asyncio.gather(copy_stream(reader, requests), copy_stream(answers, writer))

    monkeypatch.setattr(client, "KEPT_S", -1)
    server = Server(f"127.0.0.1:{(port := free_port())}", kept=KeptChannels())
    async with load_balancer() as box, await asyncio.start_server(relay, "127.0.0.1", port) as listener:
        await fetch_local_status(server, WAIT_S)
        monkeypatch.setattr(client, "KEPT_S", WAIT_S)
        await fetch_local_status(server, WAIT_S)
        await asyncio.gather(*(fetch_local_status(server, WAIT_S) for _ in range(3)))
        await eventually(connections[0].is_closing)
        assert [writer.is_closing() for writer in connections] == [True, False]

        listener.close()
        connections[1].transport.abort()
        with pytest.raises(NoAnswerError):
            await fetch_local_status(server, WAIT_S)
