"""Give the client and the server different TCP settings, and time the same work over any kind of connection."""

import random
import socket
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, fields

from tests.packet.live import receive
from tests.packet.network import Network, namespace, run
from tests.packet.sockets import reset_at_close
from tests.packet.spliced import firewall, sysctl

DATA = random.Random(1).randbytes(100_000)


@dataclass(frozen=True)
class Stack:
    """A Stack has the settings of one end. With a `buffer` of 0, Linux sizes the receive buffer itself."""

    mtu: int = 1500
    sack: bool = True
    timestamps: bool = True
    window_scaling: bool = True
    buffer: int = 0

    def __str__(self) -> str:
        changed = (field.name for field in fields(self) if getattr(self, field.name) != field.default)
        return ",".join(f"{name}={getattr(self, name):d}" for name in changed) or "usual"

    def limit_buffer(self, end: socket.socket) -> None:
        if self.buffer:
            end.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, self.buffer)


def imitate_wires(net: Network) -> None:
    """Make segments reach both ends one by one, and keep both from remembering earlier connections."""
    net.offload(net.node, "tx", "off")
    for host in (net.client, net.node):
        net.ip(host, "link", "set", "eth0", "gro_max_size", "0")
        with namespace(host):
            run("sysctl", "net.ipv4.tcp_no_metrics_save=1")


@contextmanager
def configured(net: Network, host: str, peer: str, stack: Stack, lost: Sequence[int]) -> Iterator[None]:
    """Give a host these settings for a while. It silently drops packets above its MTU, as a network card does.

    It also drops the segments with data whose numbers are in `lost`. Counting starts at 0.
    """
    with ExitStack() as undo:
        for option in ("sack", "timestamps", "window_scaling"):
            undo.enter_context(sysctl(host, f"tcp_{option}", f"{getattr(stack, option):d}"))
        net.ip(host, "route", "add", peer, "dev", "eth0", "mtu", str(stack.mtu))
        undo.callback(net.ip, host, "route", "del", peer)
        rules = f"meta length > {stack.mtu} drop"
        if lost:
            # BBR can mistake regular losses for a rate limit, and then slows down ordinary connections too.
            undo.enter_context(sysctl(host, "tcp_congestion_control", "reno"))
            rules += f"; meta l4proto tcp meta length > 130 numgen inc mod 9999 {set(lost)} drop"
        undo.enter_context(firewall(host, rules))
        yield


def expect(end: socket.socket, data: bytes) -> None:
    received = receive(end, len(data))
    assert data.startswith(received), "wrong bytes have arrived"
    if received != data:
        raise ConnectionAbortedError("the other end has given up")


def upload_and_download(
    client: socket.socket, listening: socket.socket, header: bytes, hello: bytes, client_resets: bool
) -> float:
    """Send a hello and DATA each way, and let one end reset the other. Return the seconds that all of this took."""

    def finish(end: socket.socket, resets: bool) -> None:
        if resets:
            reset_at_close(end)
            return
        with suppress(ConnectionResetError):
            raise ConnectionAbortedError(f"{end.recv(1)!r} came instead of a reset")

    def serve() -> None:
        with listening.accept()[0] as server:
            server.settimeout(listening.gettimeout())
            server.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            expect(server, header + hello + DATA)
            server.sendall(DATA)
            if not client_resets:
                expect(server, b".")
            finish(server, not client_resets)

    started_s = time.monotonic()
    with ThreadPoolExecutor(1) as thread, ExitStack() as stack:
        stack.callback(thread.submit(serve).result)
        with client:
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            client.sendall(hello + DATA)
            expect(client, DATA)
            if not client_resets:
                client.sendall(b".")
            finish(client, client_resets)
    return time.monotonic() - started_s
