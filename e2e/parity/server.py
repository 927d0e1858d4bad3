"""The server behind both products. It runs as a process of its own, so that a scenario can stop it or kill it.

    server.py NAME ADDRESS FOLDER

It greets each TCP connection with its name, a number for the connection, and the client's address from the PROXY
header. It appends what it observes to FOLDER/observed. Files in FOLDER control it:

    page      "STATUS DELAY UNTIL": how the health page answers, until this time of the monotonic clock
    finish    downloads end, and waiting requests get their answers
    busy      it accepts nothing, and its accept queue is tiny
    text      it accepts only version 1 of the PROXY header

The page /slow always takes a second. The page's port also answers Redis's PING, with an error unless STATUS is 200.
SIGQUIT closes the listening sockets and lets open connections finish.
"""

import itertools
import select
import signal
import socket
import struct
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

PLAIN_PORT, HEADER_PORT, PAGE_PORT = 7001, 7002, 8008
OTHER_PORTS = 10
"""The server also listens this much higher, where it greets as "other port"."""
SPARE_PORTS = 20
"""Only the spare server listens this much higher."""
SIGNATURE = b"\r\n\r\n\0\r\nQUIT\n"
TLS_RECORD = b"\x16"
PAUSE_S = 0.5
TCP_CLOSE = 7
WORKS, ENDED, ENDED_LATE = "works", "ended", "ended on next use"


def block(number: int) -> bytes:
    """Return one line of a download or an upload. It is longer than a segment, and shows loss and disorder."""
    return b"%07d " % number * 400 + b"\n"


def happens(sock: socket.socket, events: int, within_s: float) -> bool:
    """Wait for one of these poll events, or for a reset, without reading or sending."""
    poll = select.poll()
    poll.register(sock, events)
    return bool(poll.poll(within_s * 1000))


def require(condition: object) -> None:
    if not condition:
        raise ConnectionError("the connection ended, or carried something unexpected")


def read_header(reader: BinaryIO, text_only: bool) -> str:
    """Return the client's address and port from a PROXY header. A check's header of version 2 has none."""
    head = reader.read(16)
    if head.startswith(b"PROXY TCP4 "):
        _, _, address, _, port, _ = (head + reader.readline()).decode().split()
        return f"{address}:{port}"
    require(len(head) == 16 and head.startswith(SIGNATURE) and not text_only)
    body = reader.read(int.from_bytes(head[14:]))
    require(len(body) >= 12)
    return f"{socket.inet_ntoa(body[:4])}:{struct.unpack_from('!H', body, 8)[0]}"


class Server:
    """A Server handles each connection in its own thread, and records how the connection ended."""

    def __init__(self, name: str, address: str, folder: Path) -> None:
        self.name, self.address, self.folder = name, address, folder
        self.numbers = itertools.count(1)
        self.observed = (folder / "observed").open("ab", buffering=0)
        self.stopping = False

    def record(self, subject: object, what: str) -> None:
        self.observed.write(f"{subject} {what}\n".encode())

    def finishing(self) -> bool:
        return (self.folder / "finish").exists()

    def run(self) -> None:
        signal.signal(signal.SIGQUIT, lambda *_: setattr(self, "stopping", True))
        shifts = (0, SPARE_PORTS if self.name.startswith("spare") else OTHER_PORTS)
        ports = [port + shift for port in (PLAIN_PORT, HEADER_PORT) for shift in shifts]
        listeners = [socket.create_server((self.address, port), backlog=512) for port in (*ports, PAGE_PORT)]
        for port in (PLAIN_PORT, PLAIN_PORT + OTHER_PORTS):
            threading.Thread(target=self.answer_datagrams, args=(port,), daemon=True).start()
        self.record("server", "accepts")
        was_busy = False
        while not self.stopping:
            if (busy := (self.folder / "busy").exists()) != was_busy:
                for listener in listeners[:-1]:
                    listener.listen(1 if busy else 512)
                self.record("server", "is busy" if busy else "accepts")
                was_busy = busy
            for listener in select.select(listeners[-1:] if busy else listeners, [], [], PAUSE_S)[0]:
                work = self.answer_check if listener is listeners[-1] else self.serve
                threading.Thread(target=self.handle, args=(work, listener.accept()[0])).start()
        for listener in listeners:
            listener.close()
        self.record("server", "has closed its ports")

    def handle(self, work: Callable[[socket.socket, BinaryIO], None], sock: socket.socket) -> None:
        with suppress(OSError), sock, sock.makefile("rb") as reader:
            work(sock, reader)

    def name_at(self, port: int) -> str:
        return "other port" if port - OTHER_PORTS in (PLAIN_PORT, HEADER_PORT) else self.name

    def answer_datagrams(self, port: int) -> None:
        with socket.socket(type=socket.SOCK_DGRAM) as sock:
            sock.bind((self.address, port))
            while True:
                with suppress(OSError):
                    _, sender = sock.recvfrom(100)
                    sock.sendto(f"{self.name_at(port)},{sender[1]}".encode(), sender)

    def answer_check(self, sock: socket.socket, reader: BinaryIO) -> None:
        checker, request = sock.getpeername()[0], reader.readline()
        is_redis = request in (b"PING\r\n", b"*1\r\n")  # The command is one line, or an array of one word.
        line = request
        while line.strip() not in (b"", b"PING"):
            line = reader.readline()
        require(line)
        status, delay_s = "200", "1" if b" /slow " in request else "0"
        with suppress(FileNotFoundError, ValueError):
            *answer, until = (self.folder / "page").read_text().split()
            if time.monotonic() < float(until):
                status, delay_s = answer
                self.record("check", checker)
        time.sleep(float(delay_s))
        if is_redis:
            sock.sendall(b"+PONG\r\n" if status == "200" else b"-LOADING the data is not in memory yet\r\n")
            return
        body = f"state={status}"
        head = f"HTTP/1.1 {status} Status\r\nContent-Length: {len(body)}\r\nConnection: close\r\n\r\n"
        sock.sendall((head + body).encode())

    def serve(self, sock: socket.socket, reader: BinaryIO) -> None:
        port, number = sock.getsockname()[1], next(self.numbers)
        has_header = port % OTHER_PORTS == HEADER_PORT % OTHER_PORTS
        client = read_header(reader, (self.folder / "text").exists()) if has_header else ":"
        sock.sendall(f"{self.name_at(port)},{number},{client}\n".encode())
        try:
            if reader.peek(1)[:1] == TLS_RECORD:  # This ClientHello was only meant for the load balancer.
                reader.read(int.from_bytes(reader.read(5)[3:]))
            kind = reader.readline().strip()
            if kind.startswith(b"GET "):  # The client only wanted the greeting.
                return
            self.converse(kind, sock, reader)
            sock.sendall(b"done\n")
            sock.shutdown(socket.SHUT_WR)
            while sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0] != TCP_CLOSE:
                time.sleep(PAUSE_S)
            require(not sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR))
        except OSError:
            self.record(number, ENDED_LATE if self.finishing() else ENDED)
        else:
            self.record(number, WORKS)

    def converse(self, kind: bytes, sock: socket.socket, reader: BinaryIO) -> None:
        """Play the server's part for one kind of connections.py, up to the last answer."""
        if kind == b"finish":  # The client has sent nothing since the greeting.
            return
        require(kind in (b"idle", b"upload", b"download", b"stalled", b"request", b"half-closed"))
        if kind == b"half-closed":
            require(reader.read() == b"")
        sock.sendall(b"ready\n")
        numbers = itertools.count()
        if kind in (b"idle", b"upload"):
            while (line := reader.readline()) != b"finish\n":
                require(line == block(next(numbers)))
            return
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 16_384)
        while not self.finishing():
            if kind in (b"download", b"stalled"):
                sock.sendall(block(next(numbers)))
            end = select.POLLHUP if kind == b"half-closed" else select.POLLRDHUP
            require(not happens(sock, end, 0 if kind == b"stalled" else PAUSE_S))


if __name__ == "__main__":
    Server(sys.argv[1], sys.argv[2], Path(sys.argv[3])).run()
