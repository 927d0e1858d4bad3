"""Tests that a node that floods its load balancer cannot delay other nodes' checks or use up memory and CPU."""

import asyncio
import sys
import time
from collections.abc import AsyncIterator

import grpc
import pytest

from gale.errors import RemoteError
from gale.net.rate_limit import CHECKS_BURST, CHECKS_PER_S, NODE_LIMITS, Limits
from gale.rpc.client import Server, fetch_local_status, node_link
from gale.rpc.v1 import node_pb2
from tests.rpc.certificates import HeartbeatReceiver, echo, heartbeat, serving
from tests.rpc.listening import resident
from tests.support.timeouts import WAIT_S, eventually

FLOOD_S = 3.0


@pytest.mark.release
@pytest.mark.parametrize("streams", [1, 12])
async def test_a_flood_of_checks_is_held_back_at_its_sender(streams: int) -> None:
    gate = HeartbeatReceiver()

    async def every_third_of_a_second() -> AsyncIterator[node_pb2.Check]:
        while True:
            sent.append(gate.checks.get("flood", 0))
            yield heartbeat(node="well")
            await asyncio.sleep(0.33)

    sent: list[int] = []
    between: list[int] = []
    async with serving(None, gate=gate, limits=NODE_LIMITS) as address, node_link(Server(address)) as link:
        replies = link.checks(every_third_of_a_second())
        await anext(replies)
        command = (sys.executable, "-m", "tests.rpc.flood", address, str(streams))
        flood = await asyncio.create_subprocess_exec(*command)
        try:
            async with asyncio.timeout(WAIT_S):
                while not gate.checks.get("flood"):
                    await anext(replies)
                began_s, memory = time.monotonic(), resident()
                before = gate.checks["flood"]
                while time.monotonic() - began_s < FLOOD_S:
                    await anext(replies)
                    between.append(gate.checks["flood"] - sent[-1])
            took_s = time.monotonic() - began_s
            taken = gate.checks["flood"] - before
        finally:
            flood.kill()
            await flood.wait()
    assert len(between) >= 3
    assert max(between) <= streams * CHECKS_BURST, "too many checks of the flood came before the other node's check"
    assert taken <= streams * (CHECKS_BURST + took_s * CHECKS_PER_S)
    assert resident() - memory < 32 << 20


async def test_an_address_cannot_have_more_open_calls_than_its_limit() -> None:
    released = asyncio.Event()

    async def slow(request: bytes, context: grpc.aio.ServicerContext) -> bytes:
        await released.wait()
        return request

    handler = grpc.method_handlers_generic_handler("x", {"Slow": grpc.unary_unary_rpc_method_handler(slow)})
    limits = Limits(calls_per_s=1_000, burst=1_000, open_per_source=2, open_total=100, connections=100)
    async with serving(None, handler, limits=limits) as address, grpc.aio.insecure_channel(address) as channel:
        calls = [asyncio.ensure_future(as_code(channel)) for _ in range(5)]
        await eventually(lambda: sum(call.done() for call in calls) >= 3)
        released.set()
        codes = [await call for call in calls]
    assert codes.count(grpc.StatusCode.OK) == 2
    assert codes.count(grpc.StatusCode.RESOURCE_EXHAUSTED) == 3


async def as_code(channel: grpc.aio.Channel) -> grpc.StatusCode:
    try:
        await channel.unary_unary("/x/Slow")(b"", timeout=WAIT_S)
    except grpc.aio.AioRpcError as error:
        return error.code()
    return grpc.StatusCode.OK


async def test_connections_beyond_the_limit_are_closed() -> None:
    limits = Limits(calls_per_s=1_000, burst=1_000, open_per_source=100, open_total=100, connections=3)
    async with serving(None, echo("gale.v1.ManagementService", ["GetLocalStatus"]), limits=limits) as address:
        idle = [await asyncio.open_connection(*address.split(":")) for _ in range(3)]
        await asyncio.sleep(0.2)
        with pytest.raises(RemoteError):
            await fetch_local_status(Server(address), 1)
        async with asyncio.timeout(WAIT_S):  # The server closes connections that stay silent for two seconds.
            while True:
                try:
                    await fetch_local_status(Server(address), 1)
                    break
                except RemoteError:
                    await asyncio.sleep(0.1)
        for _, writer in idle:
            writer.transport.abort()
