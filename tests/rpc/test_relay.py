"""Tests the relay that lets a gRPC port accept connections with and without TLS."""

import asyncio
from contextlib import closing

import pytest

from gale.net.listener import TLS_HANDSHAKE
from gale.net.rate_limit import API_LIMITS
from gale.rpc.relay import Relay
from gale.runtime.log import Refusals
from tests.support.ports import free_addresses
from tests.support.timeouts import eventually


@pytest.mark.parametrize(("first", "without_tls"), [(b"P", {"127.0.0.1"}), (TLS_HANDSHAKE, set())])
async def test_an_address_is_remembered_only_while_it_is_connected(first: bytes, without_tls: set[str]) -> None:
    accepted = []
    (address,) = free_addresses(1)
    server = await asyncio.start_server(lambda reader, writer: accepted.append(writer), "127.0.0.1", 0)
    with closing(server), closing(Relay(address, API_LIMITS, Refusals("refused"))) as relay:
        port = server.sockets[0].getsockname()[1]
        relay.open(port, port)
        _, writer = await asyncio.open_connection("127.0.0.1", int(address.rpartition(":")[2]))
        writer.write(first)
        await eventually(lambda: accepted)
        assert relay.without_tls == without_tls
        writer.close()
        accepted[0].close()
        await eventually(lambda: not relay._without_tls)
