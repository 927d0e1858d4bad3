"""Plays both ends of the chaos test's UDP flows, in which both ends send, or only one of them.

UDP may lose datagrams while an address moves. So a flow has a number of datagrams that must arrive, and its sender
goes on until they have. It fails if nothing arrives for a long time.
"""

import asyncio
import socket
import time
from collections.abc import Mapping
from contextlib import suppress

from e2e.chaos.records import OK, OPEN, WRONG_BYTES, Connection, End
from e2e.chaos.streams import Stream, WrongBytesError, content, tagged_number

ECHOED, ONLY_CLIENT_SENDS, ONLY_SERVER_SENDS = UDP_KINDS = ("echoed", "only the client sends", "only the server sends")
"""These are like a VPN, like syslog, and like a subscription, for which the client asks once."""
SIZE = 50
ARRIVALS = 12
PAUSE_S = 0.35
SILENCE_MAX_S = 20.0


def datagram(number: int, serial: int) -> bytes:
    return content(number, serial, SIZE - 8) + serial.to_bytes(8)


def belongs_to(connection: Connection, data: bytes) -> bool:
    return data == datagram(connection.number, int.from_bytes(data[-8:]))


async def run_client(stream: Stream, connection: Connection) -> None:
    """Raises TimeoutError if the flow stays silent, and WrongBytesError for a datagram that is not its own."""
    seen: set[bytes] = set()
    receivers = connection.servers if connection.kind == ONLY_CLIENT_SENDS else [stream.end]
    while sum(end.received for end in receivers) < ARRIVALS * SIZE:
        last_arrival = max((end.last_received for end in receivers if end.received), default=stream.end.opened)
        if time.time() > last_arrival + SILENCE_MAX_S:
            raise TimeoutError
        if connection.kind != ONLY_SERVER_SENDS or not seen:
            stream.end.step += 1
            await stream.send(datagram(connection.number, stream.end.step))
        with suppress(TimeoutError):
            async with asyncio.timeout(PAUSE_S):
                while True:
                    data = await stream.receive(2 * SIZE)
                    if not belongs_to(connection, data):
                        raise WrongBytesError
                    connection.repeated_datagrams += data in seen
                    seen.add(data)


class DatagramServers:
    """DatagramServers serves UDP on all nodes. A flow gets a server end for each node and source port that it uses."""

    def __init__(self, connections: Mapping[int, Connection]) -> None:
        self._connections = connections
        self._seen: set[bytes] = set()
        self._serial = 0

    async def serve(self, sock: socket.socket, node: str) -> None:
        with sock:
            async with asyncio.TaskGroup() as subscriptions:
                while True:
                    data, peer = await asyncio.get_running_loop().sock_recvfrom(sock, 2 * SIZE)
                    number = tagged_number(data)
                    if number is None or not (connection := self._connections.get(number)):
                        continue
                    end = next((e for e in connection.servers if (e.machine, e.remote) == (node, peer[:2])), None)
                    if end is None:
                        now, local = time.time(), sock.getsockname()[:2]
                        end = End(connection.service, node, now, OK, now, local=local, remote=peer[:2])
                        connection.servers.append(end)
                        if connection.kind == ONLY_SERVER_SENDS:
                            subscriptions.create_task(self._publish(sock, connection, end))
                    self._record(data, connection, end)
                    if connection.kind == ECHOED:
                        _send(sock, data, end)

    def _record(self, data: bytes, connection: Connection, end: End) -> None:
        end.received += len(data)
        end.last_received = end.ended = time.time()
        if not belongs_to(connection, data):
            end.outcome = WRONG_BYTES
        connection.repeated_datagrams += data in self._seen
        self._seen.add(data)

    async def _publish(self, sock: socket.socket, connection: Connection, end: End) -> None:
        while connection.client.outcome == OPEN:
            self._serial += 1
            _send(sock, datagram(connection.number, self._serial), end)
            await asyncio.sleep(PAUSE_S)


def _send(sock: socket.socket, data: bytes, end: End) -> None:
    end.ended = time.time()
    with suppress(OSError):
        end.sent += sock.sendto(data, end.remote)
