"""Runs real TCP clients and servers in the namespaces of a lab, and counts the clients that get an answer in time."""

import selectors
import socket
import ssl
import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from functools import cache, partial

from bench.forwarder_lab import ForwarderLab
from gale_lab import netns

SERVER_NAME = "shop.example.com"
BACKLOG = 511  # This is the default of nginx, Apache and Redis.
ANSWER = b"220 ready\r\n"


@cache
def client_hello() -> bytes:
    """Return the ClientHello with which OpenSSL asks for SERVER_NAME. It has one key, and fits into one segment."""
    context, sent = ssl.create_default_context(), ssl.MemoryBIO()
    context.set_ecdh_curve("prime256v1")
    with suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), sent, server_hostname=SERVER_NAME).do_handshake()
    return sent.read()


class HonestClients:
    """HonestClients plays both ends of connections through the forwarder, in one thread.

    Every node listens on the ports in `speaks_first`, which says for each whether its server greets a client at once.
    Otherwise the client sends a ClientHello, and the server answers that.
    """

    def __init__(self, testbed: ForwarderLab, speaks_first: Mapping[int, bool]) -> None:
        self._testbed = testbed
        self._speaks_first = speaks_first
        self._selector = selectors.DefaultSelector()
        self._waiting: dict[socket.socket, tuple[int, float]] = {}  # the port and the deadline of each client
        self._served = Counter[int]()
        for node in testbed.nodes:
            for port in speaks_first:
                listening = netns.inside(node.namespace, partial(socket.create_server, ("", port), backlog=BACKLOG))
                self._watch(listening, selectors.EVENT_READ, self._accept)

    def close(self) -> None:
        for key in list(self._selector.get_map().values()):
            self._drop(key.data[0])
        self._selector.close()

    def run(self, ports: Collection[int], clients: int, seconds: float, within_s: float) -> dict[int, float]:
        """Connect this many clients to each port, evenly spread over `seconds`. Return the percentages served."""
        self._served.clear()
        netns.inside(self._testbed.client.namespace, partial(self._run, ports, clients, seconds, within_s))
        return {port: 100 * self._served[port] / clients for port in ports}

    def _run(self, ports: Collection[int], clients: int, seconds: float, within_s: float) -> None:
        began_s, started = time.monotonic(), 0
        while started < clients or self._waiting:
            now_s = time.monotonic()
            while started < clients and started * seconds <= (now_s - began_s) * clients:
                for port in ports:
                    self._connect(port, within_s)
                started += 1
            for key, _ in self._selector.select(0.002):
                end, step = key.data
                try:
                    step(end)
                except OSError:
                    self._drop(end)
            while self._waiting and next(iter(self._waiting.values()))[1] < now_s:
                self._drop(next(iter(self._waiting)))

    def _connect(self, port: int, within_s: float) -> None:
        client = socket.socket()
        self._waiting[client] = port, time.monotonic() + within_s
        if self._speaks_first[port]:
            self._watch(client, selectors.EVENT_READ, self._read_answer)
        else:
            self._watch(client, selectors.EVENT_WRITE, self._send_request)
        client.connect_ex((self._testbed.address, port))

    def _send_request(self, client: socket.socket) -> None:
        client.send(client_hello())
        self._selector.modify(client, selectors.EVENT_READ, (client, self._read_answer))

    def _read_answer(self, client: socket.socket) -> None:
        port, deadline_s = self._waiting[client]
        self._served[port] += client.recv(len(ANSWER)) == ANSWER and time.monotonic() < deadline_s
        self._drop(client)

    def _accept(self, listening: socket.socket) -> None:
        with suppress(OSError):
            while True:
                server, _ = listening.accept()
                self._watch(server, selectors.EVENT_READ, self._answer)
                if self._speaks_first[listening.getsockname()[1]]:
                    server.send(ANSWER)

    def _answer(self, server: socket.socket) -> None:
        if server.recv(1 << 16):
            server.send(ANSWER)
        else:
            self._drop(server)

    def _watch(self, end: socket.socket, events: int, step: Callable[[socket.socket], None]) -> None:
        end.setblocking(False)
        self._selector.register(end, events, (end, step))

    def _drop(self, end: socket.socket) -> None:
        self._selector.unregister(end)
        self._waiting.pop(end, None)
        end.close()
