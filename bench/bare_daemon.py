"""Runs the least that a load balancer built on gale's libraries could do, to show the floor of gale-lb's costs.

It imports gRPC, protobuf, uvloop and PySyncObj, and answers the checks of nodes without looking at their content. It
also opens a TCP connection to each given server at a fixed interval. It decides nothing and forwards nothing.
"""

import argparse
import asyncio
import gc
import resource
import socket
import struct
from collections.abc import AsyncIterator

import grpc
import uvloop

from gale.rpc.v1 import node_pb2 as pb
from gale.rpc.v1 import node_pb2_grpc as services
from gale.runtime.imports import hidden

with hidden("cryptography"):  # gale-lb leaves it out too.
    import pysyncobj  # noqa: F401  only its memory matters

OPTIONS = (
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.enable_channelz", 0),
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", 16 * 1024),
)
"""These are the options of gale/rpc/server.py that affect the cost of a stream."""
ROUTING = pb.CheckReply(phase="routing")
RESET_AT_CLOSE = struct.pack("ii", 1, 0)  # for SO_LINGER


class BareNodeService(services.NodeServiceServicer):
    """The BareNodeService tells every node that asks for a reply that it gets traffic."""

    async def GetConfig(self, _: pb.GetConfigRequest, context: grpc.aio.ServicerContext) -> pb.GetConfigResponse:
        return pb.GetConfigResponse()

    async def Checks(self, _: AsyncIterator[pb.Check], context: grpc.aio.ServicerContext) -> None:
        while (check := await context.read()) is not grpc.aio.EOF:
            if not check.quiet:
                await context.write(ROUTING)


async def check_forever(server: str, interval_s: float) -> None:
    """Connect to "IP:PORT" again and again. Raises OSError if that fails, which ends the program."""
    loop = asyncio.get_running_loop()
    address, _, port = server.rpartition(":")
    writable = asyncio.Event()
    while True:
        with socket.socket(socket.AF_INET, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as connection:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 0)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_AT_CLOSE)
            connection.connect_ex((address, int(port)))
            writable.clear()
            loop.add_writer(connection.fileno(), writable.set)
            await writable.wait()
            loop.remove_writer(connection.fileno())
            connection.getpeername()  # This fails unless the connection was made.
        await asyncio.sleep(interval_s)


async def run(options: argparse.Namespace) -> None:
    _, open_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (open_files, open_files))
    server = grpc.aio.server(options=OPTIONS)
    services.add_NodeServiceServicer_to_server(BareNodeService(), server)
    server.add_insecure_port(options.listen)
    await server.start()
    gc.disable()
    await asyncio.gather(
        server.wait_for_termination(), *(check_forever(checked, options.interval) for checked in options.servers)
    )


def main() -> None:
    parser = argparse.ArgumentParser(description="Answer the checks of nodes, and check servers.")
    parser.add_argument("--listen", required=True, help="the IP:PORT at which checks arrive")
    parser.add_argument("--interval", type=float, default=1.0, help="seconds between two checks of a server")
    parser.add_argument("servers", nargs="*", help="the servers to check, each as IP:PORT")
    uvloop.run(run(parser.parse_args()))


if __name__ == "__main__":
    main()
