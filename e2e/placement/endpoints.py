"""Runs the clients and servers of the comparison, as threads with sockets in other network namespaces."""

import random
import socket
import struct
import threading
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from gale_lab import netns
from tests.support.timeouts import TIMEOUT_FACTOR

Address = tuple[str, int]
TRANSFER, LARGE_DATAGRAM = 300_000, 4_000
SILENCE_S = 3.0 * TIMEOUT_FACTOR
"""A client gives up when it has received nothing for this long."""
LARGE_TRIES = 4
"""A sender's first large datagram may only discover the path MTU, and so may the first large answer."""
_SIZE = struct.Struct("!I")
_DATA = random.Random(1).randbytes(1 << 20)


def open_socket(namespace: Path, address: str, kind: int = socket.SOCK_STREAM) -> socket.socket:
    """Return a socket in the network namespace with this file, in the IP version of `address`."""
    return netns.inside(
        str(namespace), lambda: socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, kind)
    )


def _receive(connection: socket.socket, size: int) -> bytes:
    data = bytearray()
    while len(data) < size:
        if not (part := connection.recv(size - len(data))):
            raise ConnectionResetError("the connection was closed")
        data += part
    return bytes(data)


class Server:
    """A Server returns each TCP message after its own name, and answers each datagram with the size that it asks for.

    `peers` has the addresses that its clients seemed to have, and `connections` those that are open.
    """

    def __init__(self, name: str) -> None:
        self.name = name.encode()
        self.peers = set[str]()
        self.connections = set[socket.socket]()

    @contextmanager
    def listening(self, namespace: Path, addresses: list[Address]) -> Iterator[None]:
        with ExitStack() as stack:
            for address in addresses:
                for kind, serve in ((socket.SOCK_STREAM, self._accept), (socket.SOCK_DGRAM, self._answer)):
                    listener = stack.enter_context(open_socket(namespace, address[0], kind))
                    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                    listener.bind(address)
                    if kind == socket.SOCK_STREAM:
                        listener.listen(1_024)
                    stack.callback(_wake, listener)
                    threading.Thread(target=serve, args=(listener,), daemon=True).start()
            yield

    def _accept(self, listener: socket.socket) -> None:
        with suppress(OSError):
            while True:
                threading.Thread(target=self._serve, args=listener.accept(), daemon=True).start()

    def _serve(self, connection: socket.socket, peer: Address) -> None:
        with suppress(OSError), connection:
            if connection.recv(1, socket.MSG_PEEK) == b"\r":  # This begins a PROXY header of version 2.
                _receive(connection, int.from_bytes(_receive(connection, 16)[14:]))
            while True:
                message = _receive(connection, *_SIZE.unpack(_receive(connection, _SIZE.size)))
                self.connections.add(connection)
                self.peers.add(peer[0])
                connection.sendall(self.name + message)
        self.connections.discard(connection)

    def _answer(self, listener: socket.socket) -> None:
        with suppress(OSError):
            while (received := listener.recvfrom(1 << 16))[1]:
                question, peer = received
                (size,) = _SIZE.unpack_from(question)
                with suppress(OSError):
                    listener.sendto(_answer_to(question, self.name, size), peer)


def _answer_to(question: bytes, name: bytes, size: int) -> bytes:
    """Return an answer that depends on the server and on all of the question."""
    return (name + hash(question).to_bytes(8, signed=True) + _DATA[:size])[:size]


def _wake(listener: socket.socket) -> None:
    with suppress(OSError):
        listener.shutdown(socket.SHUT_RDWR)


def connect(
    namespace: Path, to: Address, kind: int = socket.SOCK_STREAM, source_port: int = 0, silence_s: float = SILENCE_S
) -> socket.socket:
    with ExitStack() as on_error:
        connection = on_error.enter_context(open_socket(namespace, to[0], kind))
        connection.settimeout(silence_s)
        if source_port:
            if ":" in to[0]:
                connection.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            connection.bind(("", source_port))
        connection.connect(to)
        on_error.pop_all()
    return connection


def _random_data(size: int) -> bytes:
    start = random.SystemRandom().randrange(len(_DATA) - size)
    return _DATA[start : start + size]


def transfer(connection: socket.socket, server: str, size: int = TRANSFER) -> None:
    """Send a message and get it back from this server. Raises OSError, and AssertionError for wrong data."""
    message = _random_data(size)
    connection.sendall(_SIZE.pack(size) + message)
    assert _receive(connection, len(server) + size) == server.encode() + message, f"wrong data from {server}"


def exchange(connection: socket.socket, server: str, out: int = 100, back: int = 100, tries: int = 1) -> None:
    """Send a datagram of `out` bytes, and get one of `back` bytes. It raises the same errors as `transfer`."""
    question = _SIZE.pack(back) + _random_data(out - _SIZE.size)
    silence_s = connection.gettimeout() or SILENCE_S
    for tries_left in reversed(range(tries)):
        connection.settimeout(silence_s / 15 if tries_left else silence_s)
        try:
            connection.send(question)
            answer = connection.recv(1 << 16)
        except OSError:
            if not tries_left:
                raise
        else:
            assert answer == _answer_to(question, server.encode(), back), f"wrong datagram from {server}"
            return


def use_all(connections: Iterable[tuple[socket.socket, str]], size: int = 5_000) -> None:
    """Make a transfer on each connection, which is given together with the name of its server."""
    for connection, server in connections:
        transfer(connection, server, size)
