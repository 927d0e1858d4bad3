"""Runs only gale-lb's node service, as a process of its own: `python -m tests.rpc.listening`.

It first prints its address. Then, for each line of input, it prints its resident memory in bytes.
"""

import asyncio
import os
import sys
from pathlib import Path

import uvloop

from gale.core.config.shared_config import HealthPolicy
from gale.core.state.cluster_state import NodeInfo
from gale.net.rate_limit import NODE_LIMITS
from gale.rpc.node_service import NodeApi
from gale.rpc.server import listen
from gale.rpc.v1.node_pb2_grpc import add_NodeServiceServicer_to_server
from gale.types import NodeStatus
from tests.support.ports import free_addresses


class HeartbeatReceiver:
    """This fake reports every node as healthy."""

    def policy(self) -> HealthPolicy:
        return HealthPolicy()

    def check(self, info: NodeInfo, serving: bool, reason: str = "") -> NodeStatus:
        return NodeStatus("routing")

    async def goodbye(self, info: NodeInfo) -> NodeStatus:
        return NodeStatus("left")


def resident() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def say(what: object) -> None:
    sys.stdout.write(f"{what}\n")
    sys.stdout.flush()


async def main() -> None:
    (address,) = free_addresses(1)
    server = await listen([address], NODE_LIMITS)
    add_NodeServiceServicer_to_server(NodeApi(address, HeartbeatReceiver()), server)
    await server.start()
    say(address)
    while await asyncio.to_thread(sys.stdin.readline):
        say(resident())
    await server.stop(None)


if __name__ == "__main__":
    uvloop.run(main())
