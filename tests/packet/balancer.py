"""Run single frames through the real programs of an l4 load balancer.

The programs are loaded but not attached to any interface. Frames go through BPF_PROG_TEST_RUN, and the tests can read
and change the flow tables directly.
"""

import random
import socket
import struct
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import compress
from typing import Any

from scapy.packet import Packet

from gale.dataplane.encoding.address import unpacked
from gale.dataplane.encoding.links import NO_HOP, Hop
from gale.dataplane.floating.announcer import AddressAnnouncer
from gale.dataplane.flows.entry_state import FLAGS_SHIFT, flags, flags_of, generation_of
from gale.dataplane.flows.migration import index_program
from gale.dataplane.host.reply_hook import ReplyCard, forward_replies
from gale.dataplane.listening.directory import Directory
from gale.dataplane.maps import Maps
from gale.dataplane.programs.program import PUBLIC_PROGRAM, REPLIES_PROGRAM, Program, Secrets, load, load_source
from gale.dataplane.settings import DataplaneSettings, Listener
from gale.linux.bpf import jiffies
from gale.linux.bpf.bpf_map import BpfMap
from gale.linux.bpf.headers import Action, verdicts
from gale.linux.bpf.test_run import ProgramRun, run_program
from tests.packet.packets import (
    HEADER,
    NODE_A,
    NODE_B,
    NODE_C,
    NODE_MACS,
    PRIVATE_MAC,
    SECOND_VIP,
    SIX,
    SOURCE,
    SPORT,
    TLS,
    VIP,
    WEB,
    WEB_ON_NODES,
    FrameBuilder,
    difference,
    six,
)

SLOTS = 64
FLOWS = 1 << 14
"""This gives `returns` 65,536 entries, so that each SNAT port towards a node has an entry of its own."""
NUMBERS = {NODE_A: 1, NODE_B: 2, NODE_C: 3}
PRIVATE_LINK = 2
LO = 1
MTU = 1500

SETTINGS = DataplaneSettings(
    public_interface="lo",
    private_interface="lo",
    source_address=SOURCE,
    source_address6=SIX[SOURCE],
    listeners=tuple(
        Listener(service, address, port, protocol, target_port)
        for service, addresses, port, target_port in (
            ("web", (VIP, SECOND_VIP), WEB, WEB_ON_NODES),
            ("tls", (VIP,), TLS, TLS),
        )
        for address in (*addresses, *(SIX[address] for address in addresses))
        for protocol in ("tcp", "udp")
    ),
    slots=SLOTS,
    flows=FLOWS,
)

XDP_ACTIONS = {Action.DROP: 1, Action.KEEP: 1, Action.PASS: 2, Action.REDIRECT: 4, Action.REPLY: 3}
TC_ACTIONS = {Action.DROP: 2, Action.KEEP: 2, Action.PASS: 0xFFFFFFFF, Action.REDIRECT: 7, Action.REPLY: 7}
ACTIONS = {verdict.name: verdict.action for verdict in verdicts()}
NAMES = tuple(ACTIONS)
IN, OUT = (
    ("forwarded", "opened", "proxy_sent", "error_forwarded", "bridged", "tunnelled"),
    ("returned", "error_returned", "retry_asked", "client_probed"),
)

VERIFIED = b"""
BPF_PROG_ARRAY(private_side, 1);

int verified_private(struct __sk_buff *skb) {
    bpf_csum_level(skb, BPF_CSUM_LEVEL_INC);
    private_side.call(skb, 0);
    return -2; /* No verdict has this action. */
}
"""
"""This program runs the private side as if a NIC had verified the packet's transport checksum."""

PORT_TIMES = "busy_clients", "borrowed", "others_borrowed", "used_reserve", "others_used_reserve", "older_used_reserve"
"""These fields of `globals` hold times."""
UNSHIFTED = {"PORT_KEY": 0}
"""With these load-time constants, a UDP flow tries its client's port first, as in TCP (shifted_port)."""
HAD_REUSE = 16  # This is the highest bit of enum habit. `sequences` then has times of UDP flows.
STAMP = 0xFFFFFFFF
SYN, SYN_ACK = 0x02, 0x12
WORD = 8


def mac(text: str) -> bytes:
    return bytes.fromhex(text.replace(":", ""))


def same(got: bytes, expected: Packet | bytes) -> None:
    """Assert that two frames are equal, and show their differences if they are not."""
    assert not (text := difference(got, bytes(expected))), text


def with_listeners(settings: DataplaneSettings, only: str = "", **fields: Any) -> DataplaneSettings:
    """Return the settings with these fields changed in every listener, or in those of the service `only`."""
    changed = (replace(entry, **fields) if only in ("", entry.service) else entry for entry in settings.listeners)
    return replace(settings, listeners=tuple(changed))


@dataclass(frozen=True)
class Outcome:
    """An Outcome is the name of a frame's verdict, and the frame as the program left it."""

    verdict: str
    packet: bytes

    def must_be(self, verdict: str, packet: Packet | bytes) -> None:
        """Assert the verdict and the whole frame, with lengths and checksums as scapy computes them."""
        assert self.verdict == verdict
        same(self.packet, packet)


@dataclass(frozen=True)
class Entry:
    """An Entry is a decoded entry of `flows` or `returns`. Its flags have their names from bpf/flows/flow.h."""

    index: int
    client: str
    client_port: int
    listener: int
    node: int
    source_port: int
    flags: frozenset[str]
    generation: int
    age_s: float


class Table:
    """A Table gives direct access to the memory of `flows` or `returns`, which is shared with the kernel."""

    def __init__(self, table: BpfMap) -> None:
        self.map = table
        self.memory = memoryview(table.mmap())[: table.stride * table.max_entries]
        self.words = self.memory.cast("Q")[table.Leaf.word.offset // WORD :: table.stride // WORD]
        self._zero = bytes(len(self.memory))

    def clear(self) -> None:
        self.memory[:] = self._zero

    def indexes(self) -> list[int]:
        """Return the indexes of all entries whose state word is not zero."""
        return [index for index, word in enumerate(self.words.tolist()) if word]

    def age(self, ticks: int) -> None:
        """Move all timestamps back by this many jiffies."""
        words = self.words
        for index in self.indexes():
            words[index] = words[index] & ~STAMP | (words[index] - ticks & STAMP)

    def set_flag(self, flag: str) -> None:
        """Set a state flag on all entries."""
        bit = flags()[flag] << FLAGS_SHIFT
        for index in self.indexes():
            self.words[index] |= bit

    def entries(self) -> list[Entry]:
        """Return the entries that are in use."""
        flag_bits, used, clock = flags(), flags()["used"], jiffies.now()
        entries = []
        for index in self.indexes():
            leaf = self.map.Leaf.from_buffer(self.memory, index * self.map.stride)
            bits = flags_of(leaf.word)
            if bits & used:
                entries.append(
                    Entry(
                        index,
                        unpacked(bytes(leaf.client)),
                        socket.ntohs(leaf.client_port),
                        leaf.listener,
                        getattr(leaf, "number", leaf.node),
                        socket.ntohs(leaf.source_port),
                        frozenset(name for name, bit in flag_bits.items() if bits & bit),
                        generation_of(leaf.word),
                        (clock - leaf.word & STAMP) / jiffies.per_second(),
                    )
                )
        return entries


def seeded_secrets(settings: DataplaneSettings) -> Secrets:
    """Return keys that depend on the test run's seed. With other keys each time, flows would sometimes collide."""
    return Secrets.of(settings, Secrets(random.getrandbits(64), random.getrandbits(64)))


class Balancer:
    """A Balancer is the loaded programs and maps of an l4 load balancer.

    For every frame, it checks that exactly one verdict was counted, and that a forwarded packet was counted for its
    service and its node.
    """

    def __init__(
        self,
        settings: DataplaneSettings = SETTINGS,
        secrets: Secrets | None = None,
        *,
        with_dsr: bool = True,
        shifts_ports: bool = False,
    ) -> None:
        """Load the programs. With `with_dsr`, the table of pinned connections has its full size.

        Without `shifts_ports`, they are UNSHIFTED, so that a test knows its flows' ports.
        """
        modes = ("l2", "l3") if with_dsr else ()
        unshifted = {} if shifts_ports else UNSHIFTED
        self.program = load(settings, secrets=secrets or seeded_secrets(settings), modes=modes, sizes=unshifted)
        self.flows, self.returns = (Table(self.program.maps[name]) for name in ("flows", "returns"))
        self.settings = self._first = settings
        self.renewed = set[int]()  # These indexes of `sequences` may have times instead of TCP's numbers.
        self.reset()

    def reset(self) -> None:
        """Remove all flows, lists and bans, and give every slot to NODE_A.

        NODE_A and NODE_B are reachable, and NODE_C is not.
        """
        self.forget_flows()
        for name in (
            "access_rules",
            "fragments",
            "strays",
            "handshakes",
            "pending_headers",
            "outliers",
            "attempts",
            "connection_counts",
            "rounds",
        ):
            self.table(name).clear()
        wipe(self.program.maps, "cookie_filter")
        self.table("scratches").clear()
        clear_globals(self.program.maps, "takeover", "suspects", "address_arrived", "cluster", "client_links")
        clear_globals(self.program.maps, "ban_filter", "turns", "followed", "sampled_syns")
        self.table("identification").update(0, 0)
        self.begin(self._first)

    @property
    def holders(self) -> memoryview:
        """Return a live view of the other holders' MAC addresses, by the number of the floating address."""
        return self.table("globals").field("holders").cast("Q")

    def begin(self, settings: DataplaneSettings, directory: Directory | None = None) -> None:
        """Write the maps as a start of gale-lb with these settings would."""
        self.settings = settings
        self.maps = Maps(self.program, settings, directory)
        self.maps.set_link(PRIVATE_LINK, LO)
        self.reset_nodes()
        for service in settings.services:
            self.set_slots(NODE_A, service)

    def change_listeners(self, **fields: Any) -> None:
        """Start again with these fields changed in every listener. The flows stay."""
        self.begin(with_listeners(self.settings, **fields))

    def set_idle_timeout(self, seconds: int) -> None:
        self.change_listeners(idle_timeout_s=seconds)

    def establish(self, builder: FrameBuilder, client_port: int = SPORT, source: str = SOURCE) -> None:
        """Make a handshake for a flow that keeps its client's port, and that has this SNAT address."""
        reply = builder.from_node("SA", to=source, dport=client_port, seq=9, ack=2)
        assert self.public(builder.from_client("S", sport=client_port, seq=1)).verdict == "opened"
        assert self.private(reply).verdict == "returned"
        assert self.public(builder.from_client("A", sport=client_port, seq=2, ack=10)).verdict == "forwarded"

    def shake_hands(self, builder: FrameBuilder) -> None:
        """Make a handshake with the builder's default numbers, which later frames with those numbers fit."""
        self.public(builder.from_client("S")).must_be("opened", builder.to_node("S"))
        self.private(builder.from_node("SA"))
        self.public(builder.from_client())

    def reset_nodes(self) -> None:
        for address, number in NUMBERS.items():
            self.set_node(number, address)

    def public(self, packet: Packet | bytes) -> Outcome:
        """Run a frame through the public side."""
        return self._run(self.program.public_fd, XDP_ACTIONS, bytes(packet))

    def private(self, packet: Packet | bytes, verified: bool = False) -> Outcome:
        """Run a frame through the private side. With `verified`, a NIC has already verified its checksum."""
        program_fd = self._verified.fds["verified_private"] if verified else self.program.private_fd
        assert program_fd is not None
        return self._run(program_fd, TC_ACTIONS, bytes(packet))

    def private_in_xdp(
        self, packet: Packet | bytes, card: ReplyCard = ReplyCard.OTHER, vlan: int = 0
    ) -> Outcome | None:
        """Run a node's frame through XDP on this card. Return None if it is passed to TC, which must leave no trace."""
        forward_replies(self.program, card, vlan)
        program_fd = self.program.fds[REPLIES_PROGRAM if card is ReplyCard.OTHER else PUBLIC_PROGRAM]
        actions = {Action.REDIRECT: XDP_ACTIONS[Action.REDIRECT if card is ReplyCard.OTHER else Action.REPLY]}
        before, traffic_before = self.counters(), self.traffic()
        self._share_interface(card is ReplyCard.PUBLIC)
        run = run_program(program_fd, bytes(packet))
        self._share_interface(False)
        forward_replies(self.program, ReplyCard.NONE)
        if run.returned != XDP_ACTIONS[Action.PASS]:
            return self._outcome(run, actions, bytes(packet), before, traffic_before)
        assert (run.packet, self.counters(), self.traffic()) == (bytes(packet), before, traffic_before)
        return None

    def _share_interface(self, is_shared: bool) -> None:
        uplink = self.table("uplink")[0]
        uplink.shared = is_shared
        self.table("uplink").update(0, uplink)

    @cached_property
    def _verified(self) -> Program:
        verified = load_source(VERIFIED, [], {"verified_private": "tc"})
        verified.maps["private_side"].update(0, self.program.private_fd)
        return verified

    def _run(self, program_fd: int, actions: Mapping[Action, int], packet: bytes) -> Outcome:
        before, traffic_before = self.counters(), self.traffic()
        return self._outcome(run_program(program_fd, packet), actions, packet, before, traffic_before)

    def _outcome(
        self,
        run: ProgramRun,
        actions: Mapping[Action, int],
        packet: bytes,
        before: Mapping[str, int],
        traffic_before: Mapping[str, tuple[int, ...]],
    ) -> Outcome:
        moved = {name: count - before[name] for name, count in self.counters().items() if count != before[name]}
        assert list(moved.values()) == [1], f"counters moved: {moved}"
        (verdict,) = moved
        assert run.returned == actions[Action.REPLY if verdict == "to_holder" else ACTIONS[verdict]]
        counted = {
            who: tuple(now - then for now, then in zip(after, traffic_before[who], strict=True))
            for who, after in self.traffic().items()
            if after != traffic_before[who]
        }
        sent = run.packet if verdict in ("opened", "forwarded", "proxy_sent", "client_probed") else packet
        assert list(counted.values()) == traffic_of(verdict, sent), f"traffic of {verdict}: {counted}"
        return Outcome(verdict, run.packet)

    def counters(self) -> Mapping[str, int]:
        totals = self.table("verdicts").totals(range(len(NAMES)))
        return {name: total for name, (total,) in zip(NAMES, totals.values(), strict=True)}

    def traffic(self) -> dict[str, tuple[int, ...]]:
        """Return the traffic counters by service name and node address.

        Each value has the packets and bytes in, the packets and bytes out, and the new flows.
        """
        services = {name: self._traffic("service_traffic", number) for number, name in enumerate(SETTINGS.services)}
        return services | {node: self._traffic("node_traffic", number) for node, number in NUMBERS.items()}

    def _traffic(self, name: str, number: int) -> tuple[int, ...]:
        copies = struct.iter_unpack("=5Q", self.table(name).lookup(number) or b"")
        return tuple(map(sum, zip(*copies, strict=True)))

    def set_node(self, number: int, address: str, address6: str | None = None, **hop: Any) -> None:
        """Write a node that is on the link for both IP versions. `hop` overrides fields of its next hop."""
        next_hop = NO_HOP
        if address != NODE_C:
            macs = mac(NODE_MACS.get(address, NODE_MACS[NODE_A]) + PRIVATE_MAC)
            next_hop = Hop(**{"macs": macs, "link": PRIVATE_LINK, "mtu": MTU, "on_link": True, **hop})
        address6 = six(address) if address6 is None else address6
        accepts_prefix = bool(self.settings.tunnel_sources)
        self.maps.set_node(number, address, address6, next_hop, next_hop if address6 else NO_HOP, 0, accepts_prefix)

    def set_slots(self, address: str | None, service: str = "web") -> None:
        """Give every slot of a service to one node, or to no node if `address` is None."""
        number = NUMBERS[address] if address else 0
        self.maps.slots.assign(service, struct.pack("=H", number) * SLOTS)

    def set_owners(self, owners: Iterable[int], service: str = "web") -> None:
        self.maps.slots.assign(service, struct.pack(f"={SLOTS}H", *owners))

    def jiffies(self, seconds: float) -> int:
        """Return the timestamp that lies this many seconds from now."""
        return jiffies.now() + round(seconds * jiffies.per_second()) & STAMP

    def table(self, name: str) -> BpfMap:
        return self.program.maps[name]

    def idle(self, seconds: float) -> None:
        """Age all flows, as if nothing had been sent for this long."""
        ticks = round(seconds * jiffies.per_second())
        for table in (self.flows, self.returns):
            table.age(ticks)
        age_client_links(self.program.maps, ticks)
        shared = self.table("globals")
        demands = shared.field("port_demands").cast("I")  # The first four of its eight numbers are times.
        others = (shared.field(name).cast("I") for name in ("address_arrived", *PORT_TIMES))
        for times in (*others, *(demands[field::8] for field in range(4))):
            for index in compress(range(len(times)), times.tolist()):
                times[index] = times[index] - ticks & STAMP
        if "leases" in self.program.maps:
            self._age_failover(ticks, round(seconds * 1e9))
        for index in self.renewed:
            times = struct.unpack("=2I", self.table("sequences").lookup(index) or b"")
            self.table("sequences").update(
                index, struct.pack("=2I", *(time and time - ticks & STAMP for time in times))
            )

    def _age_failover(self, ticks: int, nanoseconds: int) -> None:
        """Move back the arrivals of the floating addresses."""
        for number in range(1, len(self.settings.floating) + 1):
            lease = self.table("leases")[number]
            if lease.since:
                self.table("leases").update(
                    number, struct.pack("=2Q", lease.until, (lease.since - nanoseconds) % 2**64)
                )

    def set_flag(self, flag: str) -> None:
        """Set a state flag on all flows, in both tables."""
        for table in (self.flows, self.returns):
            table.set_flag(flag)

    def forget_flows(self) -> None:
        if max(bytes(self.table("globals").field("udp_habits")).strip(b"\0"), default=0) >= HAD_REUSE:
            self.table("sequences").clear()
        for table in (self.flows, self.returns):
            table.clear()
        clear_globals(self.program.maps, "port_demands", "udp_habits", *PORT_TIMES)
        for index in self.renewed:
            self.table("sequences").update(index, bytes(8))
        self.renewed.clear()

    def hold_every_port(self) -> None:
        """Fill `returns` with copies of the only flow, so that every SNAT port towards its node is in use."""
        (index,) = self.returns.indexes()
        table, memory = self.returns.map, self.returns.memory
        leaf = table.Leaf.from_buffer_copy(memory, index * table.stride)
        word, firsts = leaf.word, bytearray()
        for port in range(2):
            leaf.source_port = socket.htons(port)
            firsts += bytes(leaf)
        indexes = index_program(self.program)
        run = run_program(indexes.fds["gale_return_indexes"], bytes(14) + firsts)
        words = memoryview(run.packet[14:]).cast("Q")[table.Leaf.word.offset // WORD :: table.stride // WORD]
        base, following = words.tolist()
        leaf.word = word
        for port in range(1 << 16):
            leaf.source_port = leaf.client_port = socket.htons(port)
            at = (base + port * (following - base)) % table.max_entries * table.stride
            memory[at : at + table.stride] = bytes(leaf)


def clear_globals(maps: Mapping[str, BpfMap], *names: str) -> None:
    """Fill these fields of the map `globals` with zeroes."""
    for name in names:
        field = maps["globals"].field(name)
        field[:] = bytes(len(field))


def wipe(maps: Mapping[str, BpfMap], *names: str) -> None:
    """Fill these arrays with zeroes through their shared memory, which is faster than `clear`."""
    for name in names:
        with maps[name].mmap() as memory:
            memory[:] = bytes(len(memory))


def age_client_links(maps: Mapping[str, BpfMap], ticks: int) -> None:
    """Move back the times at which the clients' links last changed (bpf/flows/refresh.c)."""
    links = maps["globals"].field("client_links").cast("Q")
    for index, link in enumerate(links.tolist()):
        if link:
            links[index] = link & ~STAMP | (link - ticks & STAMP)


def hold_for_ever(settings: DataplaneSettings, maps: Mapping[str, BpfMap]) -> None:
    """Give this load balancer an endless lease on each floating address, which began long ago."""
    AddressAnnouncer(settings, maps).close()
    for number in range(1, len(settings.floating) + 1):
        maps["leases"].update(number, struct.pack("=2Q", 1 << 63, 0))


def traffic_of(verdict: str, frame: bytes) -> list[tuple[int, ...]]:
    """Return what a packet with this verdict should add to the counters of its service and of its node."""
    if verdict not in (*IN, *OUT):
        return []
    at = next(at for at in (14, 18, 22) if frame[at - 2 : at] in (b"\x08\x00", b"\x86\xdd"))
    version = frame[at] >> 4
    (total,) = struct.unpack_from("!H", frame, at + (2 if version == 4 else 4))
    size = total if version == 4 else total + HEADER[6]
    flags = frame[at + HEADER[version] + 13 :][:1]
    begins = verdict == "opened" or (verdict in ("bridged", "tunnelled") and bool(flags) and flags[0] & SYN_ACK == SYN)
    counted = (1, size, 0, 0, int(begins)) if verdict in IN else (0, 0, 1, size, 0)
    return [counted] if verdict == "error_returned" else [counted, counted]  # An error may not be the node's own.
