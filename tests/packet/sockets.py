"""Open real connections through a data plane, and check how they end."""

import select
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import pytest

from tests.packet.live import SIDES, WEB, WEB_ON_NODES
from tests.packet.network import PUBLIC, Network
from tests.support.timeouts import WAIT_S, eventually

Ends = tuple[socket.socket, socket.socket]


@contextmanager
def connections(net: Network, many: int = 1, service: str = PUBLIC) -> Iterator[list[Ends]]:
    """Open connections that both ends have seen established, and yield the client's and the node's socket of each."""
    with ExitStack() as stack:
        listening = stack.enter_context(net.listen(WEB_ON_NODES, address=SIDES[service][0]))
        pairs = []
        for _ in range(many):
            client = stack.enter_context(net.connect(WEB, address=service))
            node = stack.enter_context(listening.accept()[0])
            node.sendall(b"x")
            assert client.recv(1) == b"x"
            client.settimeout(WAIT_S)
            node.settimeout(WAIT_S)
            pairs.append((client, node))
        yield pairs


async def assert_reset(*ends: socket.socket) -> None:
    readable = select.poll()
    for end in ends:
        readable.register(end, select.POLLIN)
    await eventually(lambda: len(readable.poll(0)) == len(ends))
    for end in ends:
        with pytest.raises(ConnectionResetError):
            end.recv(1)
