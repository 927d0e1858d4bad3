"""Resets the client's end of TCP connections whose flows have been removed.

A client that sends something gets a reset from bpf/entry/reset.c or from the kernel. A client that only waits is sent
an old acknowledgement first. TCP replies to it with an acknowledgement of its own (RFC 9293, 3.10.7.4), which then gets
the reset.

A flow may have been opened by another load balancer and replicated here (sharing.py). Its numbers may then be outdated,
so the last repetition adds guesses (probe_numbers.py). Its route to the client may be missing or outdated too, so the
frames are also sent by the kernel's own routes.
"""

import errno
import socket
import struct
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from gale.core.conditions import Condition, Severity
from gale.dataplane.encoding.links import hairpin_mac
from gale.dataplane.encoding.packets import ACK, PROTOCOL_TCP, TYPE_QINQ, TYPE_VLAN, frame, segment
from gale.dataplane.flows.probe_numbers import Numbers
from gale.dataplane.hairpin.pair import VethPair
from gale.runtime.conditions import ConditionTracker
from gale.runtime.runner import Job, WaitingSteps

BUSY_S, BUSY_TRIES = 0.01, 100  # While the interface is busy, a frame is tried again at this interval, this often.
REPEAT_S, REPEATS = 1.0, 2  # The acknowledgements are repeated at this interval, this often.
REPEATED_MAX = 100_000  # At most this many clients wait for a repetition.

_TAGS, _OUTER_8021AD = 3, 4  # These are bits in the field `tags` of a return path (bpf/abi.h).
_REPLICATED_ROUTE = (
    8  # This value of `tags` marks a route that came from another load balancer (bpf/nat/client_routes.c).
)
_NO_MACS, _HAIRPIN = bytes(12), hairpin_mac(0)[:4]  # A frame that does not go out as it is begins with one of these.
_ETHERNET = 14  # bytes
_MAPPED = bytes(10) + b"\xff\xff"
CANNOT_RESET = Condition("client resets", severity=Severity.NOTICE, event="clients cannot be reset")


@dataclass(frozen=True, slots=True)
class Destination:
    """A Destination is the address and port that a listener's clients send to. The address has 16 bytes."""

    address: bytes
    port: int


class ClientResets:
    """ClientResets sends old acknowledgements to clients, on the public interface whose name `interface` returns.

    It sends them three times, because one may be lost, or may reach a load balancer that still has a copy of the flow.
    """

    def __init__(self, interface: Callable[[], str]) -> None:
        self._interface = interface
        self._new: list[tuple[Any, Destination, Numbers]] = []
        # Each item has the time, the number of the repetition, the return path, the destination and the numbers.
        self._queue = deque[tuple[float, int, Any, Destination, Numbers]]()
        self._repetitions = Job(self._repeat, pause_s=0)
        self._out: socket.socket | None = None
        self._conditions = ConditionTracker()

    def add(self, path: Any, to: Destination, numbers: Numbers) -> None:
        """Reset the client of this return path at the next `flush`."""
        self._new.append((path, to, numbers))

    def add_later(self, path: Any, to: Destination, numbers: Numbers) -> None:
        """Send this client only the repetitions. This is for a flow that another load balancer should reset."""
        if len(self._queue) < REPEATED_MAX:
            self._queue.append((time.monotonic() + REPEAT_S, 1, path, to, numbers))

    def flush(self) -> WaitingSteps[None]:
        """Send the first acknowledgement to the clients that were added."""
        new, self._new = self._new, []
        for path, to, numbers in new:
            yield from self._send_all(path, to, numbers, 0)
        if self._queue:
            self._repetitions.request()
            self._repetitions.start()

    def close(self) -> None:
        self._repetitions.stop()
        self._close_socket()

    def _close_socket(self) -> None:
        if self._out:
            self._out.close()
            self._out = None

    def _repeat(self) -> WaitingSteps[None]:
        """Send each queued repetition when its time has come."""
        try:
            while self._queue:
                wait_s = self._queue[0][0] - time.monotonic()
                if wait_s > 0:
                    yield wait_s
                    continue
                _, repetition, path, to, numbers = self._queue.popleft()
                yield from self._send_all(path, to, numbers, repetition)
                yield None
        finally:
            self._queue.clear()
            self._close_socket()

    def _send_all(self, path: Any, to: Destination, numbers: Numbers, repetition: int) -> WaitingSteps[None]:
        """Send one client its frames. A failure is logged, and must not keep other flows from ending."""
        if repetition < REPEATS and len(self._queue) < REPEATED_MAX:
            self._queue.append((time.monotonic() + REPEAT_S, repetition + 1, path, to, numbers))
        try:
            guesses = numbers.all_guesses() if repetition == REPEATS else []
            for acknowledgement in stale_acks(path, to, numbers.keepalive(), *guesses):
                yield from self._send_with_retries(acknowledgement)
            self._conditions.clear(CANNOT_RESET)
        except OSError as error:
            self._conditions.report(CANNOT_RESET.because(error.strerror or str(error), interface=self._interface()))

    def _send_with_retries(self, packet: bytes) -> WaitingSteps[None]:
        """Send a frame. Wait for a busy interface, unless sending has failed just before. Raises OSError."""
        for _ in range(0 if self._conditions.text_of(CANNOT_RESET) else BUSY_TRIES):
            with suppress(BlockingIOError):
                self.send(packet)
                return
            yield BUSY_S
        self.send(packet)

    def send(self, packet: bytes) -> None:
        """Send a frame through the hairpin, on the public interface, or by the kernel's routes if it has no MAC
        addresses. Raises OSError.
        """
        interface = self._interface()
        self._out = self._out or socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0)
        if packet.startswith(_HAIRPIN):
            with suppress(OSError):  # The hairpin is gone, and gale-lb is about to repair it.
                self._out.sendto(packet, (VethPair(interface).far, 0))
        elif not packet.startswith(_NO_MACS):
            self._out.sendto(packet, (interface, 0))
        else:
            send_by_route(packet[_ETHERNET:], interface)


def stale_acks(path: Any, to: Destination, *numbers: tuple[int, int], flags: int = ACK) -> tuple[bytes, ...]:
    """Build frames with these sequence and acknowledgement numbers for the client of a `struct return_path`."""
    frame_head = bytes(path.macs)
    for index in range(path.tags & _TAGS):
        kind = TYPE_QINQ if not index and path.tags & _OUTER_8021AD else TYPE_VLAN
        frame_head += struct.pack("!H", kind) + bytes(path.vlan)[2 * index : 2 * index + 2]
    client, service = bytes(path.client), to.address
    if client.startswith(_MAPPED):
        client, service = client[len(_MAPPED) :], service[len(_MAPPED) :]
    ports = to.port, socket.ntohs(path.client_port)
    is_replicated = path.tags & ~(_TAGS | _OUTER_8021AD) == _REPLICATED_ROUTE
    return tuple(
        frame(head, service, client, PROTOCOL_TCP, segment(ports, sequence, acknowledged, flags))
        for head in ((frame_head, _NO_MACS) if is_replicated else (frame_head,))
        for sequence, acknowledged in numbers
    )


def send_by_route(packet: bytes, interface: str) -> None:
    """Send an IP packet to the next hop that the kernel knows on this interface, if there is one. Raises OSError."""
    is_ipv4 = packet[0] >> 4 == 4
    family, destination = (socket.AF_INET, packet[16:20]) if is_ipv4 else (socket.AF_INET6, packet[24:40])
    with socket.socket(family, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_RAW) as out:
        out.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface.encode())
        # If this machine has the source address, binding to it lets `ip rule` choose the route.
        with suppress(OSError):
            out.bind((socket.inet_ntop(family, packet[12:16] if is_ipv4 else packet[8:24]), 0))
        try:
            out.sendto(packet, (socket.inet_ntop(family, destination), 0))
        except OSError as error:
            if error.errno not in (errno.ENETUNREACH, errno.EHOSTUNREACH):
                raise
