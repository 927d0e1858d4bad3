"""Tests that neither gale-lb nor an agent blames the other for calls that wait in gale-lb's queues."""

import asyncio
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest

import gale
from gale.core.state.cluster_state import NodeInfo, Phase
from gale.errors import NotUpError, RemoteError
from gale.lb.checks.backlog import OVERLOADED, HeartbeatBacklog
from gale.net.rate_limit import NODE_LIMITS
from gale.rpc.client import Server, node_link
from gale.rpc.node_service import NodeApi
from gale.rpc.self_call import SelfCall
from gale.rpc.server import listen
from gale.rpc.v1 import node_pb2 as pb
from gale.rpc.v1.node_pb2_grpc import add_NodeServiceServicer_to_server
from tests.rpc.box import ADDRESS, Box, load_balancer
from tests.rpc.certificates import Folder, heartbeat, started
from tests.support.timeouts import WAIT_S

pytestmark = pytest.mark.thorough("many servers")


class Queue(grpc.aio.ServerInterceptor):  # type: ignore[misc]
    """A Queue holds all calls of a server back until `moves` is set."""

    def __init__(self) -> None:
        self.moves = asyncio.Event()

    async def intercept_service(self, continuation: Callable[[Any], Awaitable[Any]], details: Any) -> Any:
        await self.moves.wait()
        return await continuation(details)


@asynccontextmanager
async def serving(box: Box, server: grpc.aio.Server) -> AsyncIterator[SelfCall]:
    add_NodeServiceServicer_to_server(NodeApi(ADDRESS, box.gate), server)
    self_call = SelfCall(server)
    async with started(server), asyncio.timeout(WAIT_S):
        yield self_call


async def test_a_silent_node_is_taken_out_only_when_the_queue_moves() -> None:
    queue = Queue()
    async with load_balancer() as box, serving(box, grpc.aio.server(interceptors=[queue])) as self_call:
        lb = box.controller
        lb.features.append(HeartbeatBacklog(lb.clock, lb.health.detector, [self_call]))
        while box.phase() is not Phase.ROUTING:
            box.gate.check(NodeInfo("web", "127.0.0.1"), serving=True)
            await asyncio.sleep(0.02)
        while OVERLOADED not in lb.local_status().conditions:
            await lb.scheduler.stepped()
        assert box.phase() is Phase.ROUTING
        queue.moves.set()
        while box.phase() is Phase.ROUTING or OVERLOADED in lb.local_status().conditions:
            await lb.scheduler.stepped()


@pytest.mark.parametrize(("tls", "refusal"), [(False, "IPv4 only"), (True, "TLS 1.3 only")])
async def test_the_socket_answers_self_calls_and_admits_no_node(tmp_path: Path, tls: bool, refusal: str) -> None:
    async def checks() -> AsyncIterator[pb.Check]:
        yield heartbeat()

    credentials = Folder(tmp_path).load_balancer() if tls else None
    async with load_balancer() as box, serving(box, await listen([], NODE_LIMITS, credentials)) as self_call:
        await self_call()
        async with node_link(self_call.socket) as link:
            with pytest.raises(RemoteError, match=refusal):
                await anext(link.checks(checks()))


async def test_a_connected_agent_keeps_its_place_in_the_queue() -> None:
    queue = Queue()
    async with (
        load_balancer() as box,
        serving(box, grpc.aio.server(interceptors=[queue])) as self_call,
        node_link(self_call.socket) as link,
    ):
        queue.moves.set()
        config = await link.get_config(gale.__version__, WAIT_S)
        queue.moves.clear()
        asyncio.get_running_loop().call_later(0.2, queue.moves.set)
        assert (await link.get_config(gale.__version__, 0.01)).load_balancer == config.load_balancer


async def test_an_agent_gives_up_if_only_the_kernel_accepts_its_connection() -> None:
    with socket.create_server(("127.0.0.1", 0)) as hanging:
        async with node_link(Server(f"127.0.0.1:{hanging.getsockname()[1]}")) as link:
            with pytest.raises(NotUpError, match="no answer in time"):
                await link.get_config(gale.__version__, 0.1)
