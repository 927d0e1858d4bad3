"""Simulate a tunnel without Ethernet, such as WireGuard, between the load balancer and the node.

It consists of two TUN devices, and a thread of this process that copies packets between them.
"""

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
    """A Tunnel is the two devices and their thread. `sent` records the packets that went to the node."""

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
        """Create the device at one end. End 0 is the load balancer's, and end 1 is the node's."""
        host, addresses = ((self._net.balancer, (PRIVATE, PRIVATE6)), (self._net.node, (NODE, NODE6)))[end]
        with namespace(host):
            device = os.open("/dev/net/tun", os.O_RDWR)
            fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", NAME.encode(), _TUN | _NO_INFO))
        self._ends[end] = device
        self._net.address(host, NAME, addresses)

    def lose(self) -> None:
        """Delete the load balancer's end."""
        with self._lock:
            device, self._ends[0] = self._ends[0], 0
        # Closing alone would leave the device in place until the thread's poll() has released it.
        self._net.ip(self._net.balancer, "link", "delete", NAME)
        os.close(device)

    def send(self, end: int, packet: bytes) -> None:
        """Inject a packet at one end, as if it had come through the tunnel."""
        os.write(self._ends[end], packet)

    def close(self) -> None:
        self._going = False
        self._thread.join()
        for device in filter(None, self._ends):
            os.close(device)

    def _carry(self) -> None:
        while self._going:
            poll = select.poll()  # select() cannot handle descriptors above 1023.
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
            with suppress(OSError):  # That end may not be up yet.
                os.write(other, packet)


@contextmanager
def tunnel(net: Network) -> Iterator[Tunnel]:
    """Move the private addresses from the link to a tunnel. The link itself remains, without addresses."""
    net.ip(net.balancer, "address", "flush", "dev", "private")
    net.ip(net.node, "address", "flush", "dev", "eth0")
    made = Tunnel(net)
    try:
        yield made
    finally:
        made.close()
