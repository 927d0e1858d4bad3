"""Runs the least that a load balancer built on gale's libraries could do, to show the floor of gale-lb's costs.

It imports gRPC, protobuf, uvloop and PySyncObj, and opens the port for nodes. It also opens a TCP connection to each
given server at a fixed interval. It decides nothing and forwards nothing.
"""

import argparse
import asyncio
import gc
import socket
import struct

import grpc
import uvloop

from gale.rpc.v1 import node_pb2_grpc as services
from gale.runtime.imports import hidden

with hidden("cryptography"):  # gale-lb leaves it out too.
    import pysyncobj  # noqa: F401  only its memory matters

RESET_AT_CLOSE = struct.pack("ii", 1, 0)  # for SO_LINGER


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
    server = grpc.aio.server(options=[("grpc.enable_channelz", 0)])  # gale-lb switches that off too.
    services.add_NodeServiceServicer_to_server(services.NodeServiceServicer(), server)
    server.add_insecure_port(options.listen)
    await server.start()
    gc.disable()
    await asyncio.gather(
        server.wait_for_termination(), *(check_forever(checked, options.interval) for checked in options.servers)
    )


def main() -> None:
    parser = argparse.ArgumentParser(description="Open the port for nodes, and check servers.")
    parser.add_argument("--listen", required=True, help="the IP:PORT at which checks arrive")
    parser.add_argument("--interval", type=float, default=1.0, help="seconds between two checks of a server")
    parser.add_argument("servers", nargs="*", help="the servers to check, each as IP:PORT")
    uvloop.run(run(parser.parse_args()))


if __name__ == "__main__":
    main()
