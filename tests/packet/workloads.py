"""Run minutes of UDP traffic through the real programs within seconds, by a clock that only the test advances."""

import ctypes
import random
import struct
from collections import Counter, defaultdict
from dataclasses import dataclass, replace
from unittest.mock import patch

from gale.core.floating.port_shares import udp_port_share
from gale.dataplane.settings import Listener
from gale.linux.bpf import jiffies
from gale.linux.bpf.bpf_object import Compiled
from gale.linux.bpf.headers import Action
from gale.linux.bpf.syscall import PROG_TEST_RUN, bpf
from tests.packet.balancer import TC_ACTIONS, XDP_ACTIONS, Table, clear_globals
from tests.packet.floating import FLOATING, SOURCE, SyncingBalancer, adopt, move
from tests.packet.packets import VIP, WEB, WEB_ON_NODES, FrameBuilder

DNS, UDP4 = 53, FrameBuilder(4, "udp")
SETTINGS = replace(
    FLOATING, flows=1 << 16, listeners=(*FLOATING.listeners, Listener("web", VIP, DNS, "udp", WEB_ON_NODES))
)
NOW, GUARD = 0x7FFF_0000, 1 << 30
"""Both clocks of the programs stand at NOW. Every timestamp keeps the bit GUARD while it is moved back."""
CLOCK_CALLS = {struct.pack("=B3xI", 0x85, helper) for helper in (5, 118)}  # bpf_ktime_get_ns, bpf_jiffies64
CLIENT_PORTS = range(32_768, 61_000)
SLOW_S = 4
Client = tuple[bytes, bytes]  # Its address and port are in network byte order.


def _without_clock(*arguments, linked=Compiled.linked) -> bytes:
    code, load_now = linked(*arguments), struct.pack("=B3xI", 0xB7, NOW)
    return b"".join(load_now if one in CLOCK_CALLS else one for (one,) in struct.iter_unpack("8s", code))


class LargeTable(Table):
    """A LargeTable moves all its timestamps back with a single subtraction of very long numbers."""

    def age(self, ticks: int) -> None:
        stamps = self.memory.cast("I")[self.map.Leaf.word.offset // 4 :: self.map.stride // 4]
        ones = int.from_bytes(struct.pack("=I", 1) * len(stamps), "little")
        moved = (int.from_bytes(stamps.tobytes(), "little") | ones * GUARD) - ones * ticks
        stamps[:] = memoryview(moved.to_bytes(stamps.nbytes, "little")).cast("I")


class Port:
    """A Port runs one frame through a program again and again, with less overhead than `run_program`."""

    def __init__(self, program_fd: int, frame: bytes, forwarded: int) -> None:
        self.frame, self.result, self._forwarded = bytearray(frame), bytearray(len(frame)), forwarded
        addresses = [ctypes.addressof(ctypes.c_char.from_buffer(data)) for data in (self.frame, self.result)]
        self._request = struct.pack("=4I2Q", program_fd, 0, len(frame), len(frame), *addresses)

    def forwards(self) -> bool:
        return bpf(PROG_TEST_RUN, self._request)[1][4] == self._forwarded


class StoppedBalancer(SyncingBalancer):
    """A StoppedBalancer is one whose time passes only in `idle`."""

    def __init__(self) -> None:
        with patch.object(Compiled, "linked", _without_clock):
            super().__init__(SETTINGS)
        self.flows, self.returns = LargeTable(self.flows.map), LargeTable(self.returns.map)
        self._public = Port(self.program.public_fd, bytes(UDP4.from_client()), XDP_ACTIONS[Action.REDIRECT])
        self._private = Port(self.program.private_fd, bytes(UDP4.from_node(to=SOURCE)), TC_ACTIONS[Action.REDIRECT])

    def ask(self, client: Client, service_port: int = WEB) -> bytes | None:
        """Send a client's datagram, and return its SNAT port if it reaches the node."""
        side = self._public
        side.frame[26:30], side.frame[34:38] = client[0], client[1] + service_port.to_bytes(2)
        return bytes(side.result[34:36]) if side.forwards() else None

    def answer(self, port: bytes) -> Client | None:
        """Send the node's datagram to a SNAT port, and return the client that receives it."""
        side = self._private
        side.frame[36:38] = port
        return (bytes(side.result[30:34]), bytes(side.result[36:38])) if side.forwards() else None


def client_at(address: int, port: int) -> Client:
    return (0xC612_0001 + address).to_bytes(4), port.to_bytes(2)  # The addresses are from 198.18.0.0/15.


@dataclass(frozen=True)
class Workload:
    """A Workload makes `rate` requests a second, each from a random port of one of its addresses."""

    rate: int
    addresses: int = 1_000
    port: int = WEB
    questions: int = 1  # A client sends this many at once.
    round_trips: int = 1
    slow: float = 0
    unanswered: float = 0
    pushed: float = 0  # In this share of the flows, the server sends again after `push_s`.
    push_s: int = 12
    slow_s: int = SLOW_S
    timeout_s: int = 0  # This is the service's idle_timeout.


class Site:
    """A Site is one server behind a holder and a standby, which belong to a cluster of `size` load balancers.

    `outcomes` counts the datagrams that were refused, and the answers that were delivered, lost or misdelivered.
    """

    def __init__(self, pair: tuple[StoppedBalancer, StoppedBalancer], size: int) -> None:
        self.holder, self.standby = pair
        for balancer, name in zip(pair, "ab", strict=True):
            balancer.reset()
            balancer.table("leases").clear()
            clear_globals(balancer.program.maps, "holders")
            balancer.sharing.set_cluster(udp_port_share(name, "abcdefg"[:size]), False, may_borrow=True)
        self.holder.hold_since_boot()
        self.outcomes, self.replicated, self.has_older_version = Counter[str](), 0, False
        self._random = random.Random(random.getrandbits(32))
        self._now_ms = self._replicated_ms = 0
        self._moved_ms = -1_000_000
        self._slow = defaultdict[int, list[tuple[Client, bytes]]](list)

    def run(self, workload: Workload, seconds: int) -> None:
        end_ms = self._now_ms + 1_000 * seconds
        for balancer in (self.holder, self.standby):
            balancer.set_idle_timeout(workload.timeout_s)
        while self._now_ms < end_ms:
            # The reserve has a shorter timer, and late datagrams have to mix with the new flows.
            step_ms = 100 if self._now_ms - self._moved_ms < 8_000 or workload.pushed * workload.rate > 100 else 500
            for _ in range(workload.rate * step_ms // 1_000):
                self._request(workload)
            self.wait(step_ms / 1_000)

    def wait(self, seconds: float) -> None:
        """Let time pass. Then send the slow answers that are due, and replicate every few seconds."""
        self._now_ms += round(1_000 * seconds)
        self.holder.idle(seconds)
        for due_ms in [due_ms for due_ms in self._slow if due_ms <= self._now_ms]:
            for client, port in self._slow.pop(due_ms):
                self._answer(client, port)
        if self._now_ms - self._replicated_ms >= 4_000:
            self._replicate()

    def fail_over(self) -> int:
        """Give the address to the standby, and return the number of answers that are in flight."""
        self._replicate()
        with patch("time.monotonic_ns", lambda: NOW), patch.object(jiffies, "now", lambda: NOW):
            move(self.holder, self.standby)
        self.holder, self.standby, self._moved_ms = self.standby, self.holder, self._now_ms
        return sum(map(len, self._slow.values()))

    def converse(self, clients: list[Client], service_port: int = WEB) -> list[bytes | None]:
        """Make one round trip for each client, and return their SNAT ports."""
        ports = [self.holder.ask(client, service_port) for client in clients]
        for client, port in zip(clients, ports, strict=True):
            self._answer(client, port)
        return ports

    def _replicate(self) -> None:
        self.standby.idle((self._now_ms - self._replicated_ms) / 1_000)
        self._replicated_ms, parts = self._now_ms, self.holder.exported()
        self.replicated += sum(part.count for part in parts)
        adopt(self.standby, parts)
        with patch.object(jiffies, "now", lambda: NOW):
            if self.holder.sharing.borrows_ports():
                self.standby.sharing.note_borrowing()
            self.standby.sharing.note_used_reserves(self.holder.sharing.used_reserves(), self.has_older_version)

    def _request(self, workload: Workload) -> None:
        client = client_at(self._random.randrange(workload.addresses), self._random.choice(CLIENT_PORTS))
        for _ in range(workload.round_trips):
            for port in [self.holder.ask(client, workload.port) for _ in range(workload.questions)]:
                chance = self._random.random()
                if not port or chance >= workload.slow + workload.unanswered:
                    self._answer(client, port)
                elif chance < workload.slow:
                    self._slow[self._now_ms + 1_000 * workload.slow_s].append((client, port))
                if port and chance < workload.pushed:
                    self._slow[self._now_ms + 1_000 * workload.push_s].append((client, port))

    def _answer(self, client: Client, port: bytes | None) -> None:
        outcomes = {client: "delivered", None: "lost"}
        self.outcomes[outcomes.get(self.holder.answer(port), "misdelivered") if port else "refused"] += 1
