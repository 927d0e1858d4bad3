"""Open real connections through a data plane, and check how they end."""

import socket
import struct
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import pytest

from tests.packet.network import PUBLIC, Ends, Network
from tests.support.timeouts import eventually, readable

TCP_REPAIR = 19


@contextmanager
def connections(net: Network, many: int = 1, service: str = PUBLIC) -> Iterator[list[Ends]]:
    """Open connections that both ends have seen established, and yield the client's and the node's socket of each."""
    with ExitStack() as stack:
        pairs = [stack.enter_context(net.connection(service)) for _ in range(many)]
        for client, node in pairs:
            node.sendall(b"x")
            assert client.recv(1) == b"x"
        yield pairs


def reset_at_close(end: socket.socket) -> None:
    end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


def vanish(*ends: socket.socket) -> None:
    for end in ends:
        end.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)  # In this mode, closing sends nothing.
        end.close()


def expect_reset(*ends: socket.socket) -> None:
    for end in ends:
        with pytest.raises(ConnectionResetError):
            end.recv(1)


async def assert_reset(*ends: socket.socket) -> None:
    await eventually(lambda: len(readable(ends)) == len(ends))
    expect_reset(*ends)
