"""Runs the clients and servers of the chaos test. Both are in this process, with sockets in the lab's namespaces.

Both ends of a connection follow the same plan, and verify every byte. Neither has a timeout or a keepalive, so a
connection that the load balancer has lost stays open, unless the load balancer resets it.
"""

import asyncio
import socket
import struct
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from random import Random
from typing import Any

from e2e.chaos import datagrams
from e2e.chaos.records import NODE_DIED, OPEN, Address, Connection, End, Step
from e2e.chaos.services import SERVER_NAME, Service
from e2e.chaos.streams import TAG_BYTES, Stream, WrongBytesError, first_to_close, socket_in, tag
from tests.support.client_hello import client_hello

Plans = Mapping[str, Callable[[Random], list[Step]]]
REQUEST, ANSWER = Step("client", 0, 200), Step("server", 0, 2_000)
PLANS: Plans = {
    "short": lambda random: [REQUEST, ANSWER],
    "download": lambda random: [REQUEST, *[Step("server", 0.3, 6_000)] * random.randint(5, 25)],
    "upload": lambda random: [REQUEST, *[Step("client", 0.3, 6_000)] * random.randint(5, 25), ANSWER],
    "idle": lambda random: [Step("client", random.uniform(1, 12), 200), ANSWER],
    "greeting": lambda random: [REQUEST, ANSWER, Step("client", random.uniform(0, 3), 50), ANSWER],
    "slow": lambda random: [REQUEST, Step("server", random.uniform(2, 12), 2_000)],
    "half-close": lambda random: [REQUEST, Step("client", 0, 0), Step("server", random.uniform(0, 4), 20_000)],
}
"""These are the kinds of TCP connection. In "greeting", the server speaks first, as in SMTP."""

HELLO, GREETING = client_hello(SERVER_NAME), b"220 chaos\r\n"
PROXY_SIGNATURE = b"\r\n\r\n\0\r\nQUIT\n\x21"
FAMILIES = {4: socket.AF_INET, 6: socket.AF_INET6}
IP_BIND_ADDRESS_NO_PORT = 24
TOTAL_RETRANSMISSIONS = struct.Struct("=100xI")  # This reads tcpi_total_retrans of struct tcp_info.
OPEN_ENDS_MAX = 8_000  # Beyond this, new connections wait, so that a long outage cannot use up the descriptors.
BURST_MAX = 10  # The open connections get their turn after this many new ones, even if more are due.
SHARED_PORTS = range(23_000, 32_000)
UNIQUE_UDP_PORTS = range(32_000, 60_000)
PORTS_AT_ONCE = 2


class Workload:
    """A Workload opens connections from the client's namespace to `targets`, which has an address for each IP version.

    `connections` has them by their numbers. `unidentified` has the server ends that have not read such a number.
    """

    def __init__(self, prefix: str, targets: Mapping[int, str], sources: Mapping[int, Sequence[str]]) -> None:
        self._prefix = prefix
        self._targets = targets
        self._sources = sources
        self._tasks: dict[asyncio.Task[None], End | None] = {}
        self._listeners = 0
        self._shared_uses: Counter[Address] = Counter()
        self._errors: list[BaseException] = []
        self.connections: dict[int, Connection] = {}
        self.unidentified: dict[int, End] = {}
        self._datagram_servers = datagrams.DatagramServers(self.connections)

    @property
    def open_ends(self) -> int:
        return len(self._tasks) - self._listeners

    def listen(self, nodes: Sequence[str], services: Sequence[Service]) -> None:
        for node in nodes:
            for service in services:
                for port in service.ports:
                    for version in self._targets:
                        self._listen(node, service, version, port)

    def open(
        self, service: Service, kind: str, plan: Sequence[Step], version: int, random: Random, shares_port: bool = False
    ) -> Connection:
        """Start one connection."""
        remote = (self._targets[version], service.port + (kind == "greeting"))
        client = End(service, "client", time.time(), remote=remote)
        connection = Connection(len(self.connections), kind, tuple(plan), client)
        self.connections[connection.number] = connection
        port = UNIQUE_UDP_PORTS[connection.number % len(UNIQUE_UDP_PORTS)] if service.protocol == "udp" else 0
        source = self._shared_source(remote, version) if shares_port else (random.choice(self._sources[version]), port)
        self._spawn(self._run_client(connection, source), client)
        return connection

    def _shared_source(self, remote: Address, version: int) -> Address:
        """Return the next client address and port. All addresses use the same few ports before the next ones begin.

        gale keeps a client's port if it can, so each SNAT port passes from one client to another within seconds.
        """
        turn, port = divmod(self._shared_uses[remote], PORTS_AT_ONCE)
        group, host = divmod(turn, len(self._sources[version]))
        self._shared_uses[remote] += 1
        return self._sources[version][host], SHARED_PORTS[(group * PORTS_AT_ONCE + port) % len(SHARED_PORTS)]

    async def open_continuously(self, services: Sequence[Service], plans: Plans, rate: float, random: Random) -> None:
        """Open `rate` random connections a second, until this is cancelled."""
        due = time.monotonic()
        while True:
            while self.open_ends > OPEN_ENDS_MAX:  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            service = random.choice(services)
            kind = random.choice(list(plans) if service.protocol == "tcp" else datagrams.UDP_KINDS)
            plan = plans[kind](random) if service.protocol == "tcp" else []
            # If the server closed first, gale would keep the port from other clients for a minute.
            shares_port = service.protocol == "udp" or first_to_close(len(self.connections)) == "client"
            self.open(service, kind, plan, random.choice(list(self._targets)), random, shares_port)
            due = max(due + 1 / rate, time.monotonic() - 0.1)  # After a stall, it does not catch up in a burst.
            if (pause_s := due - time.monotonic()) > 0 or len(self.connections) % BURST_MAX == 0:
                await asyncio.sleep(pause_s)

    def lose_node(self, node: str) -> None:
        """Close the connections of a node whose power is off. Its resets cannot leave the machine."""
        for task, end in self._tasks.items():
            if end and end.machine == node and end.outcome == OPEN:
                end.outcome, end.ended = NODE_DIED, time.time()
                task.cancel()

    async def close(self) -> None:
        """Close all sockets, and raise the first unexpected error of any client or server."""
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        if self._errors:
            raise self._errors[0]

    def _spawn(self, work: Coroutine[Any, Any, None], end: End | None = None) -> None:
        task = asyncio.create_task(work)
        self._tasks[task] = end
        task.add_done_callback(self._finish)

    def _finish(self, task: "asyncio.Task[None]") -> None:
        del self._tasks[task]
        if not task.cancelled() and (error := task.exception()):
            self._errors.append(error)

    def _socket(self, machine: str, service: Service, version: int) -> socket.socket:
        kind = socket.SOCK_STREAM if service.protocol == "tcp" else socket.SOCK_DGRAM
        return socket_in(f"{self._prefix}-{machine}", FAMILIES[version], kind)

    # Clients

    async def _run_client(self, connection: Connection, source: Address) -> None:
        end, service = connection.client, connection.service
        stream = Stream(self._socket("client", service, connection.version), end)
        with stream.recording_outcome():
            stream.socket.setsockopt(socket.IPPROTO_IP, IP_BIND_ADDRESS_NO_PORT, 1)
            stream.socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            stream.socket.bind(source)
            with suppress(BlockingIOError):  # This chooses the port, which is then known even if nobody answers.
                stream.socket.connect(end.remote)
            end.local = stream.socket.getsockname()[:2]
            await asyncio.get_running_loop().sock_connect(stream.socket, end.remote)
            end.established = time.time()
            if service.protocol == "udp":
                await datagrams.run_client(stream, connection)
                return
            info = stream.socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TOTAL_RETRANSMISSIONS.size)
            (connection.repeated_syns,) = TOTAL_RETRANSMISSIONS.unpack(info)
            if service.server_names:
                await stream.send(HELLO)
            if connection.kind == "greeting":
                await stream.expect(GREETING)
            await stream.follow_plan("client", connection)

    # Servers

    def _listen(self, node: str, service: Service, version: int, port: int) -> None:
        sock = self._socket(node, service, version)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if version == 6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        sock.bind(("", port))
        self._listeners += 1
        if service.protocol == "tcp":
            sock.listen(4096)
            self._spawn(self._accept(sock, node, service))
        else:
            self._spawn(self._datagram_servers.serve(sock, node))

    async def _accept(self, listener: socket.socket, node: str, service: Service) -> None:
        with listener:
            while True:
                sock, peer = await asyncio.get_running_loop().sock_accept(listener)
                now = time.time()
                end = End(service, node, now, established=now, local=sock.getsockname()[:2], remote=peer[:2])
                self.unidentified[id(end)] = end
                self._spawn(self._serve(Stream(sock, end)), end)

    async def _serve(self, stream: Stream) -> None:
        end = stream.end
        with stream.recording_outcome():
            if end.service.proxy_protocol:
                end.proxy_source = await read_proxy_header(stream)
            if end.service.server_names:
                await stream.expect(HELLO)
            if end.local[1] != end.service.port:
                await stream.send(GREETING)
            first = await stream.read(TAG_BYTES)
            connection = self.connections.get(int.from_bytes(first[-8:]))
            if connection is None or first != tag(connection.number):
                raise WrongBytesError
            connection.servers.append(self.unidentified.pop(id(end)))
            await stream.follow_plan("server", connection)


async def read_proxy_header(stream: Stream) -> Address:
    """Read a header of version 2 of the PROXY protocol, and return the client's address and port."""
    await stream.expect(PROXY_SIGNATURE)
    head = await stream.read(3)
    body = await stream.read(int.from_bytes(head[1:]))
    family, size = (socket.AF_INET, 4) if head[0] == 0x11 else (socket.AF_INET6, 16)
    if len(body) < 2 * size + 4:
        raise WrongBytesError
    return socket.inet_ntop(family, body[:size]), int.from_bytes(body[2 * size : 2 * size + 2])
