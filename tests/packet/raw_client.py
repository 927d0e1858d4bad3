"""Provide a TCP client that builds its own segments, so that tests can choose every number."""

import socket
import time
from contextlib import suppress
from ipaddress import ip_address

from gale.dataplane.dataplane import BpfDataplane
from gale.dataplane.encoding.packets import ACK, PROTOCOL_TCP, SYN, TCP, frame, segment
from tests.packet.balancer import wipe
from tests.packet.live import receive
from tests.packet.network import CLIENT, CLIENT6, Network, namespace, run
from tests.packet.oracle.parse import RST
from tests.packet.oracle.proxy import NUMBERS, Segment, header
from tests.packet.sockets import expect_reset, reset_at_close
from tests.support.timeouts import WAIT_S

PORTS = range(20_000, 21_000)
FIRST = 1_000_000
_ALL_PROTOCOLS = socket.htons(3)


def hide_ports_from_kernel(net: Network) -> None:
    """Stop the client's kernel from resetting connections that it does not know."""
    rule = f"tcp dport {PORTS[0]}-{PORTS[-1]} drop"
    with namespace(net.client):
        run("nft", f"table inet raw_client {{ chain in {{ type filter hook input priority 0; {rule}; }}; }}")


class RawClient:
    """A RawClient sends and receives the segments of one connection through raw sockets in the client's namespace."""

    def __init__(self, net: Network, service: str, service_port: int, port: int) -> None:
        self._service, self._ports = service, (port, service_port)
        self._is_ipv6 = ":" in service
        self.ends = (
            (ip_address(CLIENT6 if self._is_ipv6 else CLIENT).packed, port),
            (ip_address(service).packed, service_port),
        )
        with namespace(net.client):
            family = socket.AF_INET6 if self._is_ipv6 else socket.AF_INET
            self._out = socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_RAW)
            self._tap = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, _ALL_PROTOCOLS)

    def close(self) -> None:
        self._out.close()
        self._tap.close()

    def send(self, flags: int, seq: int, ack: int = 0, data: bytes = b"") -> None:
        payload = segment(self._ports, seq % NUMBERS, ack % NUMBERS, flags) + data
        packet = frame(b"", self.ends[0][0], self.ends[1][0], PROTOCOL_TCP, payload)[2:]
        self._out.sendto(packet, (self._service, 0))

    def receive(self, flags: int) -> Segment:
        """Wait for the next segment of the service that has all these flags."""
        end_s, at = time.monotonic() + WAIT_S, 40 if self._is_ipv6 else 20
        while True:
            self._tap.settimeout(max(0.001, end_s - time.monotonic()))
            packet = self._tap.recv(2_000)
            if len(packet) < at + TCP.size:
                continue
            source, destination, seq, ack, words, got, *_ = TCP.unpack_from(packet, at)
            if (destination, source) == self._ports and got & flags == flags:
                return Segment(got, seq, ack, packet[at + (words >> 4) * 4 :])

    def _discard_received(self) -> None:
        """Empty the tap. It sees the packets of all clients, and would drop the next reply if its buffer were full."""
        self._tap.setblocking(False)
        with suppress(BlockingIOError):
            while True:
                self._tap.recv(2_000)

    def begin(self, first: int) -> int:
        """Send a SYN for a connection whose first byte is `first`, and return the number to acknowledge."""
        self._discard_received()
        self.send(SYN, first - 1)
        return self.receive(SYN | ACK).seq + 1


def replays_cookie(
    client: RawClient,
    listening: socket.socket,
    ending: str,
    form: str,
    cookie: int | None = None,
    unguarded: BpfDataplane | None = None,
) -> bool:
    """Open an honest connection, end it at the server, and replay a cookie. Return whether the server is misled.

    The data plane `unguarded` forgets its cookies before the replay.
    """
    right = header(*client.ends)
    wrong = header((ip_address("192.0.2.7" if len(right) == 28 else "2001:db8::7").packed, 7), client.ends[1])
    ack = client.begin(FIRST)
    client.send(ACK, FIRST, ack)
    listening.settimeout(WAIT_S)
    with listening.accept()[0] as server:
        assert receive(server, len(right)) == right
        client.receive(ACK)
        if unguarded:
            wipe(unguarded._program.maps, "cookie_filter")
        if ending == "client resets":
            client.send(RST, FIRST)
            expect_reset(server)
        reset_at_close(server)
    start, ack = FIRST - len(right), cookie or ack
    if form == "at once":
        client.send(ACK, start, ack, wrong)
    elif form == "byte":
        client.send(ACK, start, ack, wrong[:1])
        client.send(ACK, start + 1, ack, wrong[1:])
    else:
        client.send(ACK, start, ack)
        client.send(ACK, start - 9, ack, b"old bytes" + wrong)
    listening.settimeout(WAIT_S if unguarded else 0.1)
    with suppress(TimeoutError), listening.accept()[0] as server:
        server.settimeout(1)
        return receive(server, len(wrong)) == wrong
    return False
