"""Run single frames through the real programs, with as little overhead as Python allows."""

import ctypes
import os
import re
import struct
import sys
import time
from collections.abc import Mapping, Sequence
from ipaddress import ip_address
from itertools import compress
from pathlib import Path
from zlib import crc32

from gale.core.flows.splice_offers import TcpOptions
from gale.dataplane.encoding import links as kernel
from gale.dataplane.flows.sources import numbers_of, write_sources
from gale.dataplane.host.reply_hook import ReplyCard, forward_replies
from gale.dataplane.inspection.explain import explainers
from gale.dataplane.listening.local_addresses import mac_number, set_macs
from gale.dataplane.maps import Maps
from gale.dataplane.programs.program import Program, Secrets, load
from gale.dataplane.settings import DataplaneSettings
from gale.linux.bpf import jiffies
from gale.linux.bpf.headers import BPF_DIRECTORY, Action, verdicts
from gale.linux.bpf.syscall import PROG_TEST_RUN
from tests.packet.balancer import clear_globals, hold_for_ever
from tests.packet.fuzz.scenarios import LIMITED_SERVERS, LINK, NODES, PRIVATE_MACS, PUBLIC_MACS, START_NS, Change
from tests.packet.moving_slots import forget_moves, pass_time
from tests.packet.oracle import Hop, World
from tests.packet.oracle.floating import HOLDER_MAC, Floating, LeaseState
from tests.packet.oracle.model import Result

LONGEST = 3500
"""This is the longest frame that an XDP test run accepts. The kernel needs the rest of the page."""
SHORTEST_XDP, SHORTEST_TC = 14, 34
"""A TC test run needs at least a whole IP header. The second number is for IPv4."""

XDP_ACTIONS = {Action.DROP: 1, Action.KEEP: 1, Action.PASS: 2, Action.REDIRECT: 4, Action.REPLY: 3}
TC_ACTIONS = {Action.DROP: 2, Action.KEEP: 2, Action.PASS: 0xFFFFFFFF, Action.REDIRECT: 7, Action.REPLY: 7}
ACTIONS = {"public": XDP_ACTIONS, "private": TC_ACTIONS}

SHARED_COUNTERS = (
    "BPF_PERCPU_ARRAY(verdicts, __u64, VERDICT_SLOTS);",
    'BPF_F_TABLE("array", __u32, __u64, verdicts, VERDICT_SLOTS, BPF_F_MMAPABLE);',
)
REPEATABLE = ("new_flow->now ^ flow_hash(", "flow_hash(")
TIMELESS = [
    (f"#define {name} TICKS(", f"#define {name} TICKS(9999 * ")
    for name in ("EJECTION_TIME", "RETRY_MEMORY", "SYN_RETRANSMIT_MIN")
]
"""These changes make retries independent of the fuzzer's speed. test_retries.py tests the real timeouts."""
STOPPABLE_CLOCKS = (
    "struct floods {",
    """#define bpf_jiffies64() (bpf_jiffies64() & ~FLOODS->stopped | FLOODS->jiffies)
#define bpf_ktime_get_boot_ns() (bpf_ktime_get_boot_ns() & ~FLOODS->stopped | FLOODS->boot_ns)
struct floods {
    __u64 stopped, jiffies, boot_ns;""",
)
"""This lets the harness set the clocks. It borrows room in a map that the programs can read without a lookup."""
_SPLICE_NODE = '#line 1 "bpf/splice/splice_node.c"'
PROBES = (_SPLICE_NODE, Path(__file__).with_name("probes.c").read_text() + _SPLICE_NODE)
_BPF = 321 if os.uname().machine == "x86_64" else 280
_BUFFER_SIZE = 4096
_FOR_EVER = 1 << 63
_INCLUDE = re.compile(r'^#include "([\w/]+\.h)"$', re.MULTILINE)


class NotFound(Exception):
    """NotFound means that the text to replace is not in the source."""


def patched_source(text: bytes, changes: Sequence[tuple[str, str]]) -> bytes:
    """Return the packet path as one text with its headers inlined, and with each change applied once.

    The harness always makes some changes. The verdict counters become one memory-mapped array instead of one per CPU.
    A flow's random port depends only on the flow and not on the time, so that equal frames get equal ports. The
    timeouts of retries become very long, the clocks can be stopped, and probes.c is added.
    """
    seen: set[str] = set()

    def inline(match: re.Match[str]) -> str:
        name = match[1]
        if name in seen:
            return ""
        seen.add(name)
        body = (BPF_DIRECTORY / name).read_text().replace("#pragma once\n", "")
        return f'#line 1 "bpf/{name}"\n' + _INCLUDE.sub(inline, body)

    whole = _INCLUDE.sub(inline, text.decode())
    for old, new in changes:
        if old not in whole:
            raise NotFound(old)
        whole = whole.replace(old, new, 1)
    return whole.encode()


class Side:
    """A Side runs one program, and finds out which verdict it has counted.

    `counted` has the counters as they were last seen. If `handover` is set, it sends the frames that XDP leaves to TC.
    """

    def __init__(
        self, program_fd: int, actions: Mapping[Action, int], counters: memoryview, counted: list[int]
    ) -> None:
        self._in, self._out = (ctypes.create_string_buffer(_BUFFER_SIZE) for _ in range(2))
        self._attribute = ctypes.create_string_buffer(128)
        where = ctypes.addressof(self._in), ctypes.addressof(self._out)
        struct.pack_into("=IIIIQQII", self._attribute, 0, program_fd, 0, 0, 0, *where, 1, 0)
        self._words = memoryview(self._attribute).cast("B").cast("I")
        self._from, self._to = memoryview(self._in).cast("B"), memoryview(self._out).cast("B")
        self._call = ctypes.CDLL(None, use_errno=True).syscall
        self._call.argtypes = [ctypes.c_long, ctypes.c_long, ctypes.c_void_p, ctypes.c_long]
        self._counters = counters
        self._counted = counted
        self.handover: Handover | None = None
        self._by_action: dict[int, list[tuple[int, str]]] = {}
        for index, verdict in enumerate(verdicts()):
            if verdict.action in actions:
                action = Action.REPLY if verdict.name == "to_holder" else verdict.action  # It leaves as it came.
                self._by_action.setdefault(actions[action], []).append((index, verdict.name))
                if verdict.name == "no_node" and actions is XDP_ACTIONS:  # The client may be refused.
                    self._by_action.setdefault(actions[Action.REPLY], []).append((index, verdict.name))

    def run(self, frame: bytes) -> Result:
        """Run a frame, and return its verdict and the resulting frame.

        The verdict is the counter that has changed, among those whose action the program returned.
        """
        size = len(frame)
        words = self._words
        self._from[:size] = frame
        words[2] = size
        words[3] = _BUFFER_SIZE
        if self._call(_BPF, PROG_TEST_RUN, self._attribute, 128) < 0:
            code = ctypes.get_errno()
            raise OSError(code, f"{os.strerror(code)} (a frame of {size} bytes)")
        counters, counted = self._counters, self._counted
        for index, name in self._by_action.get(words[1], ()):
            if counters[index] != counted[index]:
                counted[index] = counters[index]
                return name, bytes(self._to[: words[3]])
        if self.handover:
            for index, name in self._by_action[XDP_ACTIONS[Action.REDIRECT]]:
                if counters[index] != counted[index]:
                    counted[index] = counters[index]
                    return name, self.handover.send(bytes(self._to[: words[3]]))
        return f"returned {words[1]} without a verdict", bytes(self._to[: words[3]])

    def leave(self, frame: bytes) -> bytes:
        """Run a frame through a program that counts nothing, and return the resulting frame."""
        self.run(frame)
        return bytes(self._to[: self._words[3]])

    @property
    def returned(self) -> int:
        return self._words[1]


SPLIT = 0x10000
"""A handover mark has this flag if the packet has to be fragmented (bpf/output/ip_fragmentation.c)."""


class Handover:
    """A Handover runs the program gale_handover on frames that XDP has marked."""

    def __init__(self, program: Program, counters: memoryview, counted: list[int]) -> None:
        self._side = Side(program.fds["gale_handover"], {}, counters, counted)
        self.mark = struct.pack("=Q", program.load_constants["HANDOVER_MARK"])
        self._handovers = program.maps["handovers"]

    def send(self, frame: bytes) -> bytes:
        """Return the frame as it leaves, or empty bytes if it does not.

        A packet that TC would fragment is returned whole. test_fragments_live.py tests the fragmentation.
        """
        mark = int.from_bytes(frame[8:12], sys.byteorder)
        if frame.startswith(self.mark) and mark & SPLIT:
            return bytes(self._handovers[mark & (SPLIT - 1)].macs) + frame[12:]
        left = self._side.leave(frame)
        return left if self._side.returned == TC_ACTIONS[Action.REDIRECT] else b""


class Harness:
    """A Harness is the programs and maps for some settings, compiled from `text`.

    All runs must happen on one CPU. With `explain`, the programs that explain packets are loaded too.
    """

    def __init__(self, settings: DataplaneSettings, text: bytes, explain: bool = True) -> None:
        shared = patched_source(text, [*TIMELESS, SHARED_COUNTERS, REPEATABLE, STOPPABLE_CLOCKS, PROBES])
        self.program = load(settings, shared, secrets=Secrets(0x5EED, 0xFEED))
        self.maps = Maps(self.program, settings)
        self.maps.set_link(LINK, 1)
        forward_replies(self.program, ReplyCard.OTHER)
        set_macs(self.program.maps, sorted(PUBLIC_MACS, reverse=True), sorted(PRIVATE_MACS, reverse=True))
        if "sources" in self.program.maps:
            write_sources(self.program.maps["sources"], settings, None)
        if settings.floating:
            hold_for_ever(settings, self.program.maps)
        for service, limits in settings.limits.items():  # A member gets the same maximum as a client.
            self.maps.limits.set_maxima(service, dict.fromkeys(range(1, NODES + 1), limits.client_connections))
        self._settings = settings
        self._numbers: set[int] = set()
        self._arrived: list[int] = []
        self._traffic: dict[str, tuple[int, ...]] = {}
        self._tables = [self.program.maps[name].mmap() for name in ("flows", "returns")]
        hellos = self.program.maps["hellos"]
        self.hello_words = memoryview(hellos.mmap()).cast("Q")[:: hellos.stride // 8][: hellos.max_entries]
        """These are the state words of the entries that keep clients' first bytes."""
        self.probes = self.program.maps["probes"].Leaf.from_buffer(self.program.maps["probes"].mmap())
        self._clocks = self.program.maps["floods"].mmap()
        self.now_ns = 0
        counters = memoryview(self.program.maps["verdicts"].mmap()).cast("Q")[: len(verdicts())]
        counted = list(counters)
        fds = self.program.fds
        self.sides = {"public": Side(fds["gale_public"], XDP_ACTIONS, counters, counted)}
        self._handover = self.sides["public"].handover = Handover(self.program, counters, counted)
        if "gale_private" in fds:
            self.sides["private"] = Side(fds["gale_private"], TC_ACTIONS, counters, counted)
            self._replies = Side(fds["gale_replies"], XDP_ACTIONS, counters, counted)
        self.returned_in_xdp = 0
        self._explain_program = explainers(self.program, shared) if explain else None
        self._explainers = self._explain_program and {
            side: Side(self._explain_program.fds[f"gale_explain_{side}"], ACTIONS[side], counters, counted)
            for side in self.sides
        }

    def set_world(self, world: World) -> None:
        """Write a world's bans, nodes, slots and floating addresses into the maps."""
        constants = self.program.load_constants
        world.cookie_key = struct.pack("<2Q", constants["SPLICE_KEY_0"], constants["SPLICE_KEY_1"])
        world.outages_are_long = not world.now_ns
        if world.now_ns:
            self.set_clocks(world.now_ns)
        self.maps.offers.set_options(
            {
                number: TcpOptions(*options)
                for number, entry in self.maps.directory.entries.items()
                if (options := LIMITED_SERVERS.get((entry.address, entry.port)))
            }
        )
        self.maps.access.set_bans(0, set(world.access.bans))
        for number in self._numbers | world.nodes.keys():
            self.change(world, ("node", number))
        for service in world.slots:
            self.change(world, ("slots", service))
        if world.floating.addresses:
            self.set_floating(world.floating)

    def set_clocks(self, now_ns: int) -> None:
        """Stop the programs' clocks at this time of day. The low 32 bits of the jiffies wrap 20 s after the start."""
        self.now_ns = now_ns
        ticks = (1 << 32) + 1 + (now_ns - START_NS - 20 * 10**9) * jiffies.per_second() // 10**9
        boot_ns = (now_ns - self.program.maps["globals"].field("clock_offset").cast("q")[0]) % (1 << 64)
        struct.pack_into("=q2Q", self._clocks, 0, -1, ticks, boot_ns)

    def run(self, side: str, frame: bytes) -> Result:
        """Run a frame on one side. If the program sends copies, they come before the frame in the result.

        Half of the private side's frames pass XDP first, so the model checks both hooks and any mixture of the two.
        """
        for number in self._arrived:  # An address counts as new for two seconds only.
            self._write_lease(number, True, ago_s=0)
        if side == "private" and crc32(frame) % 2 and (result := self._run_in_xdp(frame)):
            return result
        verdict, left = self.sides[side].run(frame)
        if size := self.probes.copied:
            self.probes.copied = 0
            return verdict, ctypes.string_at(self.probes.copies, size) + left
        return verdict, left

    def _run_in_xdp(self, frame: bytes) -> Result | None:
        """Run a node's frame through XDP, and return None if that passes it to TC unchanged."""
        result = self._replies.run(frame)
        if result == (f"returned {XDP_ACTIONS[Action.PASS]} without a verdict", frame):
            return None
        self.returned_in_xdp += 1
        return result

    def _write_lease(self, number: int, is_held: bool, ago_s: int) -> None:
        since_ns = (time.monotonic_ns() - ago_s * 10**9) % (1 << 64)
        self.program.maps["leases"].update(number, struct.pack("=2Q", _FOR_EVER * is_held, since_ns))

    def set_floating(self, floating: Floating) -> None:
        """Write the leases and holders as the model has them, and discard what the programs have learned."""
        maps = self.program.maps
        self._arrived = [
            n for n, address in enumerate(floating.addresses, 1) if address.state is LeaseState.JUST_ARRIVED
        ]
        for number, address in enumerate(floating.addresses, 1):
            self._write_lease(number, address.held, ago_s=0 if number in self._arrived else 3600)
            holder = mac_number(HOLDER_MAC) * (address.state is LeaseState.ELSEWHERE)
            maps["globals"].field("holders").cast("Q")[number] = holder
        if floating.routed:
            source = numbers_of(self._settings.floating, maps["sources"])[floating.opens_with]
            maps["globals"].field("routing")[:] = struct.pack("=QI4x", _FOR_EVER * floating.awaited, source)
        maps["load_balancers"].clear()
        floating.claimed = False

    def change(self, world: World, change: Change) -> None:
        """Apply one change of the world to the maps."""
        kind, subject = change
        if kind == "slots":
            owners = world.slots[str(subject)]
            self.maps.slots.assign(str(subject), struct.pack(f"={len(owners)}H", *owners))
            self._date_outages()
            return
        if kind == "floating":
            self.set_floating(world.floating)
            return
        if kind == "clock":
            self.set_clocks(world.now_ns)
            return
        if kind == "seconds":
            pass_time(self.maps, self.program.maps["strays"], int(subject))
            self._date_outages()
            return
        number = int(subject)
        if node := world.nodes.get(number):
            addresses = [address_text(address) for address in (node.address, node.address6)]
            counted = self._totals("node_traffic", number)
            self.maps.set_node(
                number, addresses[0], addresses[1], kernel_hop(node.hop4), kernel_hop(node.hop6), 0, node.accepts_prefix
            )
            self._numbers.add(number)
            # A new node starts at zero, but the model counts by number.
            if not any(self._totals("node_traffic", number)):
                previous_counts = self._traffic.get(f"node {number}", (0,) * 5)
                self._traffic[f"node {number}"] = tuple(
                    then - lost for then, lost in zip(previous_counts, counted, strict=True)
                )
        else:
            self.maps.clear_node(number)
            self._numbers.discard(number)

    def explain(self, side: str, frame: bytes) -> Result | None:
        """Return the result that the explaining programs predict for a frame, or None if they are not loaded."""
        if not self._explain_program or not self._explainers:
            return None
        left = self._explainers[side].leave(frame)
        if left.startswith(self._handover.mark):
            left = self._handover.send(left)
        return verdicts()[self._explain_program.maps["explanation"][0].verdict].name, left

    def traffic(self) -> dict[str, tuple[int, ...]]:
        """Return how much the traffic counters have grown since the last call, for the services and nodes that had
        any."""
        now = {name: self._totals("service_traffic", index) for index, name in enumerate(self._settings.services)}
        now |= {f"node {number}": self._totals("node_traffic", number) for number in range(1, NODES + 1)}
        before, self._traffic = self._traffic, now
        grown = {
            name: tuple(after - early for after, early in zip(counts, before.get(name, (0,) * 5), strict=True))
            for name, counts in now.items()
        }
        return {name: counts for name, counts in grown.items() if any(counts)}

    def _totals(self, name: str, number: int) -> tuple[int, ...]:
        words = struct.iter_unpack("=5Q", self.program.maps[name].lookup(number) or b"")
        return tuple(map(sum, zip(*words, strict=True)))

    def forget(self) -> None:
        """Remove all flows, sequence numbers, fragments, waiting and pinned connections, ejections and slot moves."""
        for table in self._tables:
            table[:] = bytes(len(table))
        for name in ("sequences", "fragments", "strays", "outliers", "attempts"):
            self.program.maps[name].clear()
        clear_globals(self.program.maps, "suspects", "unproved_segments", "spent_cookies", "port_demands", "udp_habits")
        if self.program.load_constants["SPLICING"]:
            self.hello_words[:] = memoryview(bytes(8 * len(self.hello_words))).cast("Q")
            self.program.maps["cached_splices"].clear()
        forget_moves(self.maps)
        self._date_outages()

    def _date_outages(self) -> None:
        """Let the tables without owners refuse their clients at once, or never if the clocks stand still."""
        since = 0 if self.now_ns else (jiffies.now() - 60 * jiffies.per_second()) % (1 << 32)
        times = self.program.maps["globals"].field("empty_since").cast("I")
        for index in compress(range(len(times)), times):
            times[index] = since


def kernel_hop(hop: Hop) -> kernel.Hop:
    if not hop.macs:
        return kernel.NO_HOP
    if hop.by_tc:
        return kernel.Hop(hop.macs, kernel.VIA_TC, hop.vlan, hop.mtu, hop.on_link, ifindex=1)
    return kernel.Hop(hop.macs, LINK, hop.vlan, hop.mtu, hop.on_link)


def address_text(address: bytes) -> str:
    return str(ip_address(address)) if address else ""
