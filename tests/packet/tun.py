"""A tunnel without Ethernet between the load balancer and the node, as WireGuard is one: two TUN devices, whose packets
this process carries."""

import fcntl
import os
import select
import struct
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from tests.packet.network import NODE, NODE6, PRIVATE, PRIVATE6, Network, namespace

_TUNSETIFF, _TUN, _NO_INFO = 0x400454CA, 0x0001, 0x1000
_PACKET_MAX = 1 << 16
NAME = "tun0"


class Tunnel:
    """`sent`: packets to the node."""

    def __init__(self, net: Network) -> None:
        self._net = net
        self.sent: list[bytes] = []
        self._ends = [0, 0]
        self._lock = threading.Lock()
        self.open(0)
        self.open(1)
        self._going = True
        self._thread = threading.Thread(target=self._carry)
        self._thread.start()

    def open(self, end: int) -> None:
        """The load balancer's end is 0."""
        host, addresses = ((self._net.balancer, (PRIVATE, PRIVATE6)), (self._net.node, (NODE, NODE6)))[end]
        with namespace(host):
            device = os.open("/dev/net/tun", os.O_RDWR)
            fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", NAME.encode(), _TUN | _NO_INFO))
        self._ends[end] = device
        self._net.address(host, NAME, addresses)

    def lose(self) -> None:
        """The load balancer's end vanishes."""
        with self._lock:
            device, self._ends[0] = self._ends[0], 0
        os.close(device)

    def send(self, end: int, packet: bytes) -> None:
        """As if it had come through the tunnel."""
        os.write(self._ends[end], packet)

    def close(self) -> None:
        self._going = False
        self._thread.join()
        for device in filter(None, self._ends):
            os.close(device)

    def _carry(self) -> None:
        while self._going:
            poll = select.poll()  # select() takes no descriptor above 1023
            for device in filter(None, self._ends):
                poll.register(device, select.POLLIN)
            for device, events in poll.poll(20):
                with self._lock:
                    if events & select.POLLIN and device in self._ends:
                        self._pass_on(self._ends.index(device))

    def _pass_on(self, end: int) -> None:
        packet = os.read(self._ends[end], _PACKET_MAX)
        if end == 0:
            self.sent.append(packet)
        if other := self._ends[1 - end]:
            with suppress(OSError):  # that end is not up yet
                os.write(other, packet)


@contextmanager
def tunnel(net: Network) -> Iterator[Tunnel]:
    """In the place of the cable, which stays without addresses."""
    net.ip(net.balancer, "address", "flush", "dev", "private")
    net.ip(net.node, "address", "flush", "dev", "eth0")
    made = Tunnel(net)
    try:
        yield made
    finally:
        made.close()
