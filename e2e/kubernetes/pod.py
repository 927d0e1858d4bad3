"""Serves all pods of a node. Each HTTP response has the pod's address and the client's."""

import socket
import sys
from contextlib import suppress
from socketserver import BaseRequestHandler, StreamRequestHandler, ThreadingTCPServer, UDPServer
from threading import Thread

PORT, PROXY_PORT = 8080, 8081


class Http(StreamRequestHandler):
    """Http responds to every request on a connection. On PROXY_PORT, it reads the client from a PROXY header."""

    def handle(self) -> None:
        (pod, port, *_), client = self.request.getsockname(), self.client_address[0]
        with suppress(OSError):
            if port == PROXY_PORT:
                head = self.rfile.read(16)
                if not head.startswith(b"\r\n\r\n\0\r\nQUIT\n\x21\x11"):
                    return
                client = socket.inet_ntoa(self.rfile.read(int.from_bytes(head[14:]))[:4])
            body = f"{pod} sees {client}\n".replace("::ffff:", "").encode()
            for line in self.rfile:
                if line == b"\r\n":
                    self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))


class Server(ThreadingTCPServer):
    """A Server accepts both IPv4 and IPv6, and has a long accept queue."""

    address_family, request_queue_size = socket.AF_INET6, 1_024


class Echo(BaseRequestHandler):
    """Echo returns each datagram, but replies to "who" with the node's number.

    Replies leave from the address of the node's first pod, so only that pod can be used for UDP.
    """

    def handle(self) -> None:
        self.request[1].sendto(
            sys.argv[1].encode() if self.request[0] == b"who" else self.request[0], self.client_address
        )


if __name__ == "__main__":
    for server in (Server(("", PORT), Http), Server(("", PROXY_PORT), Http), UDPServer(("", PORT), Echo)):
        Thread(target=server.serve_forever).start()
