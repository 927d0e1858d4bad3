"""Implements the HTTP and UDP server that runs on a lab's nodes. Responses name the node that sent them."""

import argparse
import asyncio
import resource
import signal
import socket
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import cast

import uvloop

HEADER_BYTES_MAX = 16_384
BODY_BYTES_MAX = 1 << 28
DATAGRAM_BYTES_MAX = 65_536
DATAGRAMS_PER_CALL = 64
END_OF_HEADER = b"\r\n\r\n"
IDLE_S = 1.0
LAST_REQUESTS_S = 2.0
DATAGRAM_BUFFER = 8 << 20  # It is large, so that no datagram is lost while the server waits for a CPU.
SO_RCVBUFFORCE = 33
BYTES_PATH = b"/bytes/"
WILDCARD_ADDRESSES = {socket.AF_INET: "0.0.0.0", socket.AF_INET6: "::"}
IPV6_RECVPKTINFO = 49
IP_PKTINFO = 8
# For each address family: the socket level, the option that makes the kernel report a datagram's destination, and the
# type of the control message that carries it. The same message sets the source address of the response.
PACKET_INFO = {
    socket.AF_INET: (socket.IPPROTO_IP, IP_PKTINFO, IP_PKTINFO),
    socket.AF_INET6: (socket.IPPROTO_IPV6, IPV6_RECVPKTINFO, socket.IPV6_PKTINFO),
}


class Responses:
    """Responses builds the server's responses. Those to the most common requests are built only once.

      GET /             the node's name
      GET /word         the name and the path
      GET /bytes/N      N bytes
      PUT /…            the name, and the number of bytes that arrived
      a datagram        the name, a space and the same bytes

    `last` says that the server closes the connection after the response.
    """

    def __init__(self, name: str) -> None:
        self._name = name.encode()
        body = self._name + b"\n"
        self._texts = {
            (method, last): _response("200 OK", body, last=last, with_body=method == b"GET")
            for method in (b"GET", b"HEAD")
            for last in (False, True)
        }
        self.refused = _response("405 Method Not Allowed", b"GET, HEAD or PUT\n", last=True, with_body=True)
        self.too_long = _response(
            "431 Request Header Fields Too Large", b"header too long\n", last=True, with_body=True
        )

    def for_request(self, method: bytes, path: bytes, body_size: int, *, last: bool) -> bytes:
        if method == b"PUT":
            return _response("200 OK", b"%b %d\n" % (self._name, body_size), last=last, with_body=True)
        if path in (b"/", b""):
            return self._texts[method, last]
        size = path.removeprefix(BYTES_PATH) if path.startswith(BYTES_PATH) else b""
        body = bytes(min(int(size), BODY_BYTES_MAX)) if size.isdigit() else b"%b %b\n" % (self._name, path[1:])
        return _response("200 OK", body, last=last, with_body=method == b"GET")

    def for_datagram(self, datagram: bytes) -> bytes:
        return b"%b %b" % (self._name, datagram)


def _response(status: str, body: bytes, *, last: bool, with_body: bool) -> bytes:
    header = (
        f"HTTP/1.1 {status}\r\nContent-Type: text/plain\r\nContent-Length: {len(body)}\r\n"
        f"Connection: {'close' if last else 'keep-alive'}\r\n\r\n"
    ).encode()
    return header + (body if with_body else b"")


def _field(fields: bytes, name: bytes) -> bytes:
    """Return the value of a header field in lower case, or an empty value if the field is missing."""
    for line in fields.split(b"\r\n"):
        key, _, value = line.partition(b":")
        if key.lower() == name:
            return value.strip().lower()
    return b""


class ServerConnection(asyncio.Protocol):
    """A ServerConnection serves one client. It adds itself to `open_connections`, so that shutdown can wait for it."""

    def __init__(
        self, responses: Responses, open_connections: "set[ServerConnection]", stopping: Callable[[], bool]
    ) -> None:
        self._responses = responses
        self._open = open_connections
        self._stopping = stopping
        self._received = b""
        self._body_bytes_left = 0  # `_pending_response` is sent once this many more bytes have arrived.
        self._pending_response = (b"", False)
        self._transport: asyncio.Transport | None = None
        self.wait_closed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transport has the interface but not the base class.
        self._transport = cast(asyncio.Transport, transport)
        self._open.add(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self._open.discard(self)
        self.wait_closed.set_result(None)

    def data_received(self, data: bytes) -> None:
        """Consume the rest of a pending request body, and then handle every complete request header."""
        transport = self._transport
        assert transport is not None
        if self._body_bytes_left:
            taken = min(self._body_bytes_left, len(data))
            self._body_bytes_left -= taken
            data = data[taken:]
            if self._body_bytes_left:
                return
            self._send(*self._pending_response)
        self._received += data
        while not transport.is_closing() and not self._body_bytes_left:
            header, end, rest = self._received.partition(END_OF_HEADER)
            if not end:
                if len(self._received) > HEADER_BYTES_MAX:
                    self._send(self._responses.too_long, last=True)
                return
            self._received = rest
            self._handle_request(header)

    def _handle_request(self, header: bytes) -> None:
        """Respond to a request, or keep the response until the request's body has arrived."""
        request_line, _, fields = header.partition(b"\r\n")
        method, _, rest = request_line.partition(b" ")
        size = _field(fields, b"content-length") or b"0"
        if method not in (b"GET", b"HEAD", b"PUT") or not size.isdigit() or int(size) > BODY_BYTES_MAX:
            self._send(self._responses.refused, last=True)
            return
        connection = _field(fields, b"connection")
        last = b"close" in connection or (rest.endswith(b"HTTP/1.0") and b"keep-alive" not in connection)
        last = last or self._stopping()
        response = self._responses.for_request(method, rest.partition(b" ")[0], int(size), last=last)
        buffered = min(int(size), len(self._received))
        self._body_bytes_left = int(size) - buffered
        self._received = self._received[buffered:]
        if self._body_bytes_left:
            self._pending_response = (response, last)
        else:
            self._send(response, last)

    def _send(self, response: bytes, last: bool) -> None:
        assert self._transport is not None
        self._transport.write(response)
        if last or self._stopping():
            self._transport.close()

    def close_if_idle(self) -> None:
        if not self._received and not self._body_bytes_left and self._transport is not None:
            self._transport.close()


def datagram_socket(family: socket.AddressFamily, address: str, port: int) -> socket.socket:
    """Return a bound, non-blocking UDP socket that reports the destination address of each datagram."""
    level, option, _ = PACKET_INFO[family]
    bound = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    if family == socket.AF_INET6:
        bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
    bound.setsockopt(level, option, 1)
    with suppress(PermissionError):  # Without root, the default buffer size has to do.
        bound.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, DATAGRAM_BUFFER)
    bound.bind((address, port))
    return bound


def reply_to_datagrams(bound: socket.socket, responses: Responses) -> None:
    """Reply to the waiting datagrams, but only to a limited number, so that TCP connections are not starved."""
    level, _, message_type = PACKET_INFO[bound.family]
    for _ in range(DATAGRAMS_PER_CALL):
        try:
            datagram, received_control, _, client = bound.recvmsg(DATAGRAM_BYTES_MAX, 256)
            control = [
                (level, message_type, _source(bound.family, info))
                for received_level, received_type, info in received_control
                if (received_level, received_type) == (level, message_type)
            ]
            bound.sendmsg([responses.for_datagram(datagram)], control, 0, client)
        except BlockingIOError:
            return
        except OSError:
            continue  # The kernel reports here an error that a previous response caused.


def _source(family: int, info: bytes) -> bytes:
    """Return packet info that sends a response from the request's destination. Routing chooses the interface."""
    return bytes(4) + info[4:8] + bytes(4) if family == socket.AF_INET else info[:16] + bytes(4)


async def serve(name: str, addresses: dict[socket.AddressFamily, str], ports: list[int], *, udp: bool) -> None:
    """Serve requests until SIGTERM or SIGINT arrives, and then shut down gracefully."""
    loop = asyncio.get_running_loop()
    stopping = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stopping.set)
    responses = Responses(name)
    connections: set[ServerConnection] = set()
    new_connection = partial(ServerConnection, responses, connections, stopping.is_set)
    servers = []
    for family, address in addresses.items():
        for port in ports:
            # Several servers may share the port, because some tests need more connections than one process can open.
            server = await loop.create_server(
                new_connection, address, port, family=family, backlog=4096, reuse_port=True
            )
            servers.append(server)
            if udp:
                bound = datagram_socket(family, address, port)
                loop.add_reader(bound, reply_to_datagrams, bound, responses)
    await stopping.wait()
    # Stop accepting connections first, and then close the idle ones. Requests that have started are still served.
    for server in servers:
        server.close()
    await wait_closed(connections, IDLE_S)
    for connection in list(connections):
        connection.close_if_idle()
    await wait_closed(connections, LAST_REQUESTS_S)


async def wait_closed(connections: set[ServerConnection], within_s: float) -> None:
    """Wait until all the connections are closed, but no longer than `within_s`."""
    if connections:
        await asyncio.wait([connection.wait_closed for connection in connections], timeout=within_s)


def raise_open_files() -> None:
    """Raise this process's limit of open files to the hard limit."""
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))


def main() -> None:
    parser = argparse.ArgumentParser(description="Serve HTTP requests, and put a name in the responses.")
    parser.add_argument("--name", required=True, help="the name to put in the responses")
    parser.add_argument("--address", help="listen on this IPv4 address instead of on all")
    parser.add_argument("--port", type=int, action="append", default=[], help="a port to listen on; may be repeated")
    parser.add_argument("--udp", action="store_true", help="also reply to UDP datagrams")
    parser.add_argument("--ipv6", action="store_true", help="also listen on all IPv6 addresses")
    options = parser.parse_args()
    raise_open_files()
    addresses = {socket.AF_INET: options.address or WILDCARD_ADDRESSES[socket.AF_INET]}
    if options.ipv6:
        addresses[socket.AF_INET6] = WILDCARD_ADDRESSES[socket.AF_INET6]
    uvloop.run(serve(options.name, addresses, options.port or [80], udp=options.udp))


if __name__ == "__main__":
    main()
