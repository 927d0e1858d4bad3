"""Delays the frames between two TAP interfaces, to put the lab's client far away. Not every kernel has netem.

Without a delay a handshake takes microseconds, so a fault almost never falls into one.
"""

import fcntl
import os
import select
import struct
import sys
import time
from collections import deque
from pathlib import Path

from gale_lab import processes
from gale_lab.cluster import Lab

TAPS = ("delay-client", "delay-public")
TUNSETIFF, IFF_TAP, IFF_NO_PI = 0x400454CA, 0x0002, 0x1000
REWIRE = """\
link add distant type bridge mcast_snooping 0
tuntap add delay-client mode tap
tuntap add delay-public mode tap
link set client-pub master distant
link set delay-client master distant up
link set delay-public master public up
link set distant up
"""


def delay_client(lab: Lab, round_trip_s: float) -> None:
    """Put the delay between the client and the public bridge, until the lab is removed."""
    switch = lab.topology.switch_namespace
    processes.run_command(processes.namespace_command(switch, ["ip", "-batch", "-"]), REWIRE)
    processes.spawn(switch, [sys.executable, "-P", str(Path(__file__)), str(round_trip_s / 2)], lab.store.log("delay"))


def open_tap(name: str) -> int:
    descriptor = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(descriptor, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP | IFF_NO_PI))
    return descriptor


def relay(delay_s: float) -> None:
    one, other = map(open_tap, TAPS)
    opposite = {one: other, other: one}
    queue: deque[tuple[float, int, bytes]] = deque()
    while True:
        timeout_s = max(0.0, queue[0][0] - time.monotonic()) if queue else None
        for tap in select.select(opposite, [], [], timeout_s)[0]:
            queue.append((time.monotonic() + delay_s, opposite[tap], os.read(tap, 1 << 16)))
        while queue and queue[0][0] <= time.monotonic():
            _, tap, frame = queue.popleft()
            os.write(tap, frame)


if __name__ == "__main__":
    relay(float(sys.argv[1]))
