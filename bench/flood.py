"""Opens real connections during a flood of SYNs from forged addresses, in the lab of bench/connections.py."""

import os
import selectors
import socket
import struct
import time
from collections.abc import Iterator
from itertools import count, islice

from e2e.faults.flood import SYN, Forger

CLIENTS_PER_S = 200
TIMEOUT_S = 0.9  # TCP retransmits a SYN after one second, so this allows only the first try.
BURST = 32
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


class Flood:
    """A Flood sends `rate` forged SYNs per second to one endpoint, and tries real connections in between."""

    def __init__(self, at: str, rate: int) -> None:
        host, _, port = at.rpartition(":")
        self._to = (host, int(port))
        self._rate = rate

    def run(self, seconds: int) -> tuple[float, float]:
        """Return the share of real clients that got a response in time, and the SYNs that were sent per second.

        The clients connect only in the last three seconds, when the tables have filled up.
        """
        syns = forged_syns(*self._to, seed=self._rate)
        sent = tried = served = 0
        with (
            socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW) as raw,
            selectors.DefaultSelector() as waiting,
        ):
            raw.connect((self._to[0], 0))
            began_s = time.monotonic()
            while (now_s := time.monotonic() - began_s) < seconds + TIMEOUT_S:
                if sent < now_s * self._rate:
                    for syn in islice(syns, BURST):
                        raw.send(syn)
                    sent += BURST
                    os.sched_yield()  # The nodes run on this core too.
                else:
                    time.sleep(BURST / self._rate)
                if now_s < seconds and tried < (now_s - max(0, seconds - 3)) * CLIENTS_PER_S:
                    self._connect(waiting)
                    tried += 1
                served += sum(_step(waiting, key) for key, _ in waiting.select(0))
            for key in waiting.get_map().values():
                key.data[0].close()
        return served / tried, sent / now_s

    def _connect(self, waiting: selectors.BaseSelector) -> None:
        client = socket.socket()
        client.setblocking(False)
        client.connect_ex(self._to)
        waiting.register(client, selectors.EVENT_WRITE, (client, time.monotonic() + TIMEOUT_S))


def _step(waiting: selectors.BaseSelector, key: selectors.SelectorKey) -> bool:
    """Send a client's request, or read its response. Return True if a response has arrived in time."""
    client, deadline_s = key.data
    try:
        if key.events == selectors.EVENT_WRITE:
            client.send(bytes(64))
            waiting.modify(client, selectors.EVENT_READ, key.data)
            return False
        served = bool(client.recv(64)) and time.monotonic() < deadline_s
    except OSError:
        served = False
    waiting.unregister(client)
    client.close()
    return served
