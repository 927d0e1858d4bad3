"""Tests the end of the stream on which an agent reports its sockets."""

import asyncio
from contextlib import nullcontext
from types import SimpleNamespace

import grpc

from gale.core.flows.sockets import SocketQuery
from gale.rpc.node_service import NodeApi
from gale.rpc.v1 import node_pb2, node_pb2_grpc


async def test_a_stream_that_ends_during_its_first_query_is_no_error(tmp_path, caplog):
    gate = SimpleNamespace(stream=lambda _: nullcontext(changed), query=lambda _: SocketQuery(1, 1, ()))
    server, address = grpc.aio.server(), f"unix:{tmp_path}/socket"
    node_pb2_grpc.add_NodeServiceServicer_to_server(NodeApi("lb", None, sockets=gate), server)
    server.add_insecure_port(address)
    await server.start()
    async with grpc.aio.insecure_channel(address) as channel:
        for turns in range(600):
            (changed := asyncio.Event()).set()
            await (call := node_pb2_grpc.NodeServiceStub(channel).Sockets(timeout=5)).write(node_pb2.SocketReport())
            await asyncio.sleep(turns % 10 / 10_000)
            if turns % 3 or not call.cancel():
                await call.done_writing()
                assert len([query async for query in call]) <= 1
    await server.stop(1)
    assert not [record for record in caplog.records if record.levelname == "ERROR"]
