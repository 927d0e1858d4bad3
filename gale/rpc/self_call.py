"""Lets gale-lb call its own gRPC server for nodes, to find out how long their calls and heartbeats wait.

gRPC queues new calls and received messages where Python cannot see them. It hands over only one new call of each method
in several turns of the event loop, so thousands of agents that connect at once wait for many seconds.
"""

import asyncio
from secrets import token_hex

import grpc

from gale.errors import HostError
from gale.rpc.auth import SELF_CALL
from gale.rpc.client import Server, open_channel
from gale.rpc.v1 import node_pb2

SERVICE = node_pb2.DESCRIPTOR.services_by_name["NodeService"]
QUEUE_IS_FULL = grpc.StatusCode.CANCELLED, grpc.StatusCode.RESOURCE_EXHAUSTED
RETRY_S = 0.1


class SelfCall:
    """A SelfCall passes through the queues of a server. Create it before the server starts. Raises HostError.

    It uses a Unix socket, so that a firewall or an expired certificate cannot look like overload. The socket grants no
    rights, because the server treats its callers like any other without a certificate or an address.
    """

    def __init__(self, server: grpc.aio.Server) -> None:
        self.socket = Server(f"unix-abstract:gale-lb-{token_hex(8)}")
        try:
            server.add_insecure_port(self.socket.address)
        except RuntimeError as error:
            raise HostError(f"cannot listen on {self.socket}: gale-lb must be allowed to open Unix sockets") from error

    async def __call__(self) -> None:
        """Return when one call of each method has had its turn, or has failed for another reason than overload."""
        async with open_channel(self.socket) as channel:
            await asyncio.gather(*(_wait_for_turn(channel, method.name) for method in SERVICE.methods))


async def _wait_for_turn(channel: grpc.aio.Channel, name: str) -> None:
    method = channel.unary_unary(f"/{SERVICE.full_name}/{name}")
    while await method(b"", metadata=(SELF_CALL,)).code() in QUEUE_IS_FULL:  # noqa: ASYNC110  each try is a new call
        await asyncio.sleep(RETRY_S)
