"""Sends SYNs from forged addresses as fast as one core can, or at a given rate. It runs on the client of a lab.

It prints a line when it is ready, starts when it reads one, and stops when its input ends. Then it prints its rate.
"""

import argparse
import ctypes
import os
import select
import socket
import struct
import sys
import time
from collections.abc import Iterator
from functools import cache
from itertools import chain, count, islice

from e2e.faults.flood import SYN, Forger
from gale.dataplane.packets import checksum

BURST = 32
DISTINCT = 1 << 17
"""After this many SYNs, the same ones are sent again."""
FRAME_BYTES = 54
_IOVEC = struct.Struct("PN")
_MESSAGE = struct.Struct("PIPNPNi4xI4x")  # This is a struct mmsghdr.
_SOL_PACKET, _PACKET_QDISC_BYPASS = 263, 20
PORTS = range(1024, 65_535)
_PORTS_AND_SEQUENCE = struct.Struct("!HHI")


def forged_syns(host: str, port: int, seed: int) -> Iterator[bytes]:
    """Yield SYNs that all differ. Source port and sequence number have a constant sum, so the checksum is reused."""
    forger = Forger(host, port, seed)
    for number in count():
        packet = forger.segment(forger.source()[0], 0, SYN)
        head = packet[:20]
        sequence = int.from_bytes(packet[24:28], "big")
        tail = packet[28:]
        for source_port in PORTS[number % 1000 :: 1000]:
            yield head + _PORTS_AND_SEQUENCE.pack(source_port, port, (sequence - source_port) % 0xFFFF) + tail


def frames(macs: bytes, host: str, ports: list[int]) -> bytes:
    """Return the frames of all SYNs, which go to the ports in turn."""

    @cache
    def head(ip_header: bytes) -> bytes:
        return macs + b"\x08\x00" + ip_header[:10] + checksum(ip_header).to_bytes(2) + ip_header[12:]

    syns = chain.from_iterable(zip(*(forged_syns(host, port, seed=port) for port in ports), strict=True))
    return b"".join(head(syn[:20]) + syn[20:] for syn in islice(syns, DISTINCT))


class Sender:
    """A Sender passes frames to the kernel a burst at a time, with sendmmsg()."""

    def __init__(self, out: socket.socket, all_frames: bytes) -> None:
        self._out = out
        self._frames = ctypes.create_string_buffer(all_frames)
        starts = range(ctypes.addressof(self._frames), ctypes.addressof(self._frames) + len(all_frames), FRAME_BYTES)
        self._vectors = ctypes.create_string_buffer(b"".join(_IOVEC.pack(start, FRAME_BYTES) for start in starts))
        vectors = (ctypes.addressof(self._vectors) + index * _IOVEC.size for index in range(DISTINCT))
        self._messages = ctypes.create_string_buffer(b"".join(_MESSAGE.pack(0, 0, at, 1, 0, 0, 0, 0) for at in vectors))
        self._sendmmsg = ctypes.CDLL(None).sendmmsg
        self._next = 0

    def send_burst(self) -> int:
        """Send the next frames, and return how many the kernel has taken."""
        messages = ctypes.byref(self._messages, self._next * _MESSAGE.size)
        self._next = (self._next + BURST) % DISTINCT
        return max(0, int(self._sendmmsg(self._out.fileno(), messages, BURST, 0)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--interface", required=True)
    parser.add_argument("--mac", required=True, help="the MAC address of the load balancer")
    parser.add_argument("--host", required=True)
    parser.add_argument("--ports", type=int, nargs="+", required=True)
    parser.add_argument("--rate", type=float, default=float("inf"), help="SYNs per second, to all ports together")
    options = parser.parse_args()
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0) as out:
        out.bind((options.interface, 0))
        out.setsockopt(_SOL_PACKET, _PACKET_QDISC_BYPASS, 1)
        macs = bytes.fromhex(options.mac.replace(":", "")) + out.getsockname()[4]
        sender = Sender(out, frames(macs, options.host, options.ports))
        print("ready", flush=True)
        os.read(sys.stdin.fileno(), 1)
        sent, began_s, pause_s = 0, time.monotonic(), 0.0
        while not select.select([sys.stdin], [], [], pause_s)[0]:
            sent += sender.send_burst()
            pause_s = max(0.0, began_s + sent / options.rate - time.monotonic())
        print(sent / (time.monotonic() - began_s))


if __name__ == "__main__":
    main()
