"""Loads and controls the BPF programs in bpf/, which play all clients and servers."""

import ctypes
import random
import socket
import struct
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from enum import IntEnum
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Any

from gale.dataplane.programs.program import load_source
from gale.linux.bpf import jiffies
from gale_lab import netns
from gale_lab.topology import NODE_HTTP_PORT

SOURCES = ("state.c", "headers.c", "writing.c", "reading.c", "sending.c", "answering.c", "programs.c")
PROGRAMS = {"generate": "xdp", "reflect": "xdp", "absorb": "tc", "forward": "xdp"}
CLIENTS = {4: ip_network("198.18.0.0/15"), 6: ip_network("2001:2::/48")}
"""CLIENTS has the ranges that are reserved for benchmarks, by IP version."""
MSS, MESSAGE = 1460, 64
BULK_FLOWS = 4
FLOWS_MAX = 131_072
FLOW_SETS = 5
SAMPLES = 1_024
PATTERN = bytes(number % 256 for number in range(256 + MSS))
CAROUSEL, CAROUSEL_END = "carousel", "carousel-end"
SPINS = 1 << 32
UNLIMITED = 1 << 62
POLL_S = 0.01


class Side(IntEnum):
    """A Side is one end of the connections. Its value is also the number of the load balancer's link towards it."""

    CLIENT = 0
    SERVER = 1


class Activity(IntEnum):
    """An Activity is what the clients and servers do. The values are those of `enum activity` in bpf/state.c."""

    IDLE = 0
    OPEN = 1
    """Clients open connections, and keep them. When their list is full, each new one closes the oldest."""
    STREAM = 2
    """One side sends the smallest possible packets, which get no answer."""
    REQUEST = 3
    """Clients send requests of MESSAGE bytes, and get responses of the same size."""
    CONNECT = 4
    """Clients open a connection, send one request, and close it after the response."""
    BULK = 5
    """One side sends full segments on BULK_FLOWS connections, and the other acknowledges them."""
    RESET = 6
    """Clients reset their connections."""


@dataclass(frozen=True, slots=True)
class Route:
    """A Route says how the traffic reaches a contestant. Its sequences have one entry for each side."""

    ifindexes: tuple[int, ...]
    macs: tuple[bytes, ...]
    """Each entry has the destination and the source address of a frame."""
    service: str
    port: int
    source: str
    """Servers see this address, unless the contestant keeps that of the client."""
    is_udp: bool = False


@dataclass(frozen=True, slots=True)
class Flows:
    """Flows names one of the reflector's FLOW_SETS lists of connections, and says how long it is."""

    number: int
    count: int

    def first_end(self, side: Side) -> int:
        return (2 * self.number + side) * FLOWS_MAX


NO_FLOWS = Flows(0, 0)


class Reflector:
    """A Reflector carries out one activity at a time. `tally` is a live view of its `struct tally`."""

    def __init__(self) -> None:
        self.program = load_source(_source_text(), _definitions(), PROGRAMS)
        maps = self.program.maps
        self._state: Any = maps["states"].Leaf.from_buffer(maps["states"].mmap())
        self.tally: Any = self._state.tally
        self._ends, self._end_size = maps["ends"].mmap(), maps["ends"].stride
        self._answered = maps["answered"].mmap()
        self._samples = (maps["samples"].Leaf * SAMPLES).from_buffer(maps["samples"].mmap())
        pattern = maps["patterns"].Leaf.from_buffer(maps["patterns"].mmap())
        pattern.bytes[:] = PATTERN
        for index, byte in enumerate(PATTERN):
            pattern.sums[index + 2] = pattern.sums[index] + byte

    def aim(self, route: Route) -> None:
        """Send all further traffic to a contestant."""
        self._state.plan.activity = Activity.IDLE
        self._state.queue_tail = self._state.queue_head
        shared = self._state.route
        shared.ifindexes[:] = route.ifindexes
        shared.client_macs.words[:] = struct.unpack("=3I", route.macs[Side.CLIENT])
        shared.server_macs.words[:] = struct.unpack("=3I", route.macs[Side.SERVER])
        shared.service.words[:] = _words(route.service)
        shared.source.words[:] = _words(route.source)
        shared.port, shared.is_ipv6, shared.is_udp = route.port, ":" in route.service, route.is_udp

    @contextmanager
    def running(self, switch: str) -> Iterator[None]:
        """Keep the carousel in the namespace `switch` turning. Without it, no new work is started."""

        def insert_frame() -> None:
            with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as sender:
                sender.sendto(bytes(60), (CAROUSEL, 0))

        self._state.spare_frames, self._state.spins_left = 1, SPINS
        try:
            netns.inside(switch, insert_frame)
            yield
        finally:
            self._state.plan.activity, self._state.spins_left = Activity.IDLE, 0
            time.sleep(POLL_S)

    def begin(
        self,
        activity: Activity,
        flows: Flows = NO_FLOWS,
        *,
        window: int,
        sender: Side = Side.CLIENT,
        limit: int = UNLIMITED,
        rate: int = 0,
        patience_s: float = 1.0,
    ) -> None:
        """Begin an activity with an empty tally. `struct plan` explains the arguments, and a rate of 0 is unlimited."""
        plan = self._state.plan
        plan.activity = Activity.IDLE
        ctypes.memset(ctypes.addressof(self.tally), 0, ctypes.sizeof(self.tally))
        plan.sender, plan.limit, plan.window = sender, limit, window
        plan.patience = max(1, jiffies.ticks(patience_s))
        plan.interval_ns = round(1e9 / rate) if rate else 0
        plan.first_end[:], plan.flows = [flows.first_end(side) for side in Side], flows.count
        plan.activity = activity

    def wait(self, quiet_s: float, within_s: float = 30.0) -> None:
        """Wait until all work up to the limit is done, or until nothing has happened for `quiet_s`."""
        tally, progress = self.tally, None
        changed_s = began_s = time.monotonic()
        while tally.done < tally.started or tally.started < self._state.plan.limit:
            now_s = time.monotonic()
            if progress != (tally.frames, tally.started):
                progress, changed_s = (tally.frames, tally.started), now_s
            if now_s - changed_s > quiet_s or now_s - began_s > within_s:
                return
            time.sleep(POLL_S)

    def finish(self) -> int:
        """Start no more work, and return how much of the activity's work has failed."""
        self._state.plan.limit = 0
        self.wait(quiet_s=1.0)
        return max(0, int(self.tally.started - self.tally.done))

    def open(self, flows: Flows, window: int) -> Flows:
        """Open connections, and return those that succeeded. They are later used in a random order."""
        self.begin(Activity.OPEN, flows, window=window, limit=flows.count)
        self.wait(quiet_s=1.5)
        self._state.plan.activity = Activity.IDLE
        opened = Flows(flows.number, min(*self.tally.recorded, flows.count))
        for side in Side:
            packed, size = self._ends[self._span(opened, side)], self._end_size
            ends = [packed[at : at + size] for at in range(0, len(packed), size)]
            random.Random(side).shuffle(ends)
            self._ends[self._span(opened, side)] = b"".join(ends)
        return opened

    def forget(self, flows: Flows) -> None:
        """Empty a list, so that each of its flows begins anew with its first packet, without a handshake."""
        self._ends[self._span(flows, Side.CLIENT)] = bytes(flows.count * self._end_size)

    def reset(self, flows: Flows, window: int) -> None:
        self.begin(Activity.RESET, flows, window=window, limit=flows.count, patience_s=0.02)
        self.wait(quiet_s=0.1)

    def count_answered(self, flows: Flows, window: int, tries: int) -> Iterator[int]:
        """Send the same request on every connection up to `tries` times, and yield how many have a response so far."""
        span = self._span(flows, Side.CLIENT)
        ends = self._ends[span]
        self._answered[:] = bytes(len(self._answered))
        for _ in range(tries):
            self._ends[span] = ends
            self.begin(Activity.REQUEST, flows, window=window, limit=flows.count, patience_s=0.01)
            self.wait(quiet_s=0.3, within_s=6.0)
            answered = self._answered[:].count(1)
            yield answered
            if answered == flows.count:
                return

    def take_checks(self) -> Counter[str]:
        """Return how many payloads were compared, and how many packets were damaged, since the previous call."""
        checks = self._state.checks
        payloads = [bytes(sample.bytes)[: sample.length] for sample in self._samples[: checks.sampled]]
        wrong = sum(not PATTERN.startswith(payload, payload[0]) for payload in payloads)
        counts = Counter(compared=len(payloads), bad_payloads=wrong, bad_checksums=checks.bad_checksums)
        checks.bad_checksums = checks.payloads = checks.sampled = 0
        return counts

    def _span(self, flows: Flows, side: Side) -> slice:
        first = flows.first_end(side)
        return slice(first * self._end_size, (first + flows.count) * self._end_size)


def _source_text() -> bytes:
    folder = Path(__file__).with_name("bpf")
    return b"\n".join(b'#line 1 "%s"\n%s' % (name.encode(), (folder / name).read_bytes()) for name in SOURCES)


def _definitions() -> list[str]:
    constants = {
        "FIRST_CLIENT": f"{int(CLIENTS[4].network_address)}u",
        "SERVER_PORT": NODE_HTTP_PORT,
        "MSS": MSS,
        "MESSAGE": MESSAGE,
        "BULK_FLOWS": BULK_FLOWS,
        "ENDS": len(Side) * FLOW_SETS * FLOWS_MAX,
        "SAMPLES": SAMPLES,
    }
    return [f"-D{name}={value}" for name, value in constants.items()]


def _words(address: str) -> tuple[int, ...]:
    return struct.unpack("=4I", ip_address(address).packed.rjust(16, b"\0"))
