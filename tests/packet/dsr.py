"""Run single frames through a load balancer that has services of every mode, and build frames for it.

The tests of direct server return (l2 and l3) use this. Each forwarding method has a service on its own port, and each
node differs from the normal one in one respect.
"""

import os
import socket
import struct
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

from scapy.layers.inet import IP, TCP, UDP
from scapy.layers.inet6 import IPv6, IPv6ExtHdrDestOpt, IPv6ExtHdrFragment
from scapy.layers.l2 import Dot1Q, Ether
from scapy.packet import Packet, Raw

from gale.dataplane.balancing.slot_moves import FlaggedSlotTable
from gale.dataplane.balancing.slot_pages import SlotPages
from gale.dataplane.encoding.address import packed
from gale.dataplane.encoding.links import NO_HOP, PUBLIC_LINK, Hop
from gale.dataplane.inspection.explain import explainers
from gale.dataplane.listening.directory_map import chain_of
from gale.dataplane.programs.program import Program, load
from gale.dataplane.settings import IPV6_TABLES, MODES, PROTOCOLS, DataplaneSettings, Listener
from gale.linux.bpf.headers import Action, verdicts
from gale.linux.bpf.test_run import run_program
from tests.packet.balancer import seeded_secrets
from tests.packet.oracle.build import flow_label
from tests.packet.oracle.parse import parse, quoted
from tests.packet.oracle.slots import flow_hash
from tests.packet.packets import CLIENT, PRIVATE_MAC, PUBLIC_MAC, ROUTER_MAC, SOURCE, SPORT, VIP, difference

CLIENT6, VIP6, SOURCE6 = "2001:db8:c::7", "2001:db8:5::80", "2001:db8:1::1"
PRIVATE_LINK, EMPTY_LINK = 2, 3
SLOTS = 64
MTU, LOW_MTU = 1500, 1400


@dataclass(frozen=True)
class Method:
    """A Method is a way of forwarding, together with the port of the service that uses it.

    `outer` is the IP version of the tunnel, or None if there is no tunnel.
    """

    name: str
    dport: int
    outer: int | None

    @property
    def mode(self) -> str:
        return "l3" if self.outer else self.name

    @property
    def verdict(self) -> str:
        return "tunnelled" if self.outer else "bridged"

    @property
    def overhead(self) -> int:
        return {None: 0, 4: 20, 6: 40}[self.outer]


L2, L3_4, L3_6 = Method("l2", 8002, None), Method("l3 in IPv4", 8004, 4), Method("l3 in IPv6", 8006, 6)
METHODS = (L2, L3_4, L3_6)
L4, TARGET_PORT = Method("l4", 8001, None), 9001
VERSIONS = (4, 6)

SETTINGS = DataplaneSettings(
    public_interface="lo",
    private_interface="lo",
    source_address=SOURCE,
    source_address6=SOURCE6,
    listeners=tuple(
        Listener(method.name, address, method.dport, protocol, TARGET_PORT, method.mode, method.outer or 4)
        for method in (*METHODS, L4)
        for address in (VIP, VIP6)
        for protocol in PROTOCOLS
    ),
    slots=SLOTS,
    flows=1 << 10,
)


@dataclass(frozen=True)
class Node:
    """A Node is an entry of the map `nodes`. `mac` is the MAC address of its next hop for both IP versions."""

    number: int
    address: str
    address6: str
    mac: str
    hop4: Hop
    hop6: Hop


def a_node(number: int, vlan: int = 0, **hop: Any) -> Node:
    mac = f"02:00:00:00:02:{number:02x}"
    macs = bytes.fromhex((mac + PRIVATE_MAC).replace(":", ""))
    hop4 = Hop(**{"macs": macs, "link": PRIVATE_LINK, "vlan": vlan, "mtu": MTU, "on_link": True, **hop})
    return Node(number, f"10.0.0.{number}", f"2001:db8:1::{number}", mac, hop4, hop4)


NODE, OTHER = a_node(11), a_node(12)
TAGGED = a_node(13, vlan=9)
BEHIND_A_ROUTER = a_node(14, on_link=False)
UNKNOWN = replace(a_node(15), hop4=NO_HOP, hop6=NO_HOP)
"""The MAC address of this node's next hop is unknown."""
UNPLUGGED = a_node(16, link=EMPTY_LINK)
"""This node's outgoing interface no longer exists."""
ONLY_4 = replace(a_node(17), address6="::", hop6=NO_HOP)
ONLY_BY_6 = replace(a_node(18), hop4=NO_HOP)
"""This node has no known next hop for its IPv4 address."""
LOW_MTU_NODE = a_node(19, mtu=LOW_MTU)
NODES = (NODE, OTHER, TAGGED, BEHIND_A_ROUTER, UNKNOWN, UNPLUGGED, ONLY_4, ONLY_BY_6, LOW_MTU_NODE)

XDP_ACTIONS = {Action.DROP: 1, Action.KEEP: 1, Action.PASS: 2, Action.REDIRECT: 4, Action.REPLY: 3}
ACTIONS = {verdict.name: verdict.action for verdict in verdicts()}
NAMES = tuple(ACTIONS)


@dataclass(frozen=True)
class Outcome:
    """An Outcome is the name of a frame's verdict, and the frame as the program left it."""

    verdict: str
    packet: bytes

    def must_be(self, verdict: str, packet: Packet | bytes) -> None:
        """Assert the verdict and the whole frame, with lengths and checksums as scapy computes them."""
        assert self.verdict == verdict
        assert not (text := difference(self.packet, bytes(packet))), text


class DsrBalancer:
    """A DsrBalancer is the loaded programs and maps of a load balancer with services of every mode.

    There is one service for each of METHODS and one for L4. Each listens on both IP versions, for TCP and UDP.
    """

    def __init__(self, settings: DataplaneSettings = SETTINGS) -> None:
        self.settings = settings
        self.program = load(settings, secrets=seeded_secrets(settings))
        self.maps = self.program.maps
        self._fill_directory()
        for index in (PUBLIC_LINK, PRIVATE_LINK):
            self.maps["links"].update(index, socket.if_nametoindex("lo"))
        self.reset()

    def reset(self) -> None:
        """Give every slot to NODE, and clear the flows, fragments, pinned connections and ICMP rate limit."""
        for node in NODES:
            self.set_node(node)
        self.set_owner(NODE)
        for name in ("fragments", "scratches", "strays"):
            self.maps[name].clear()
        for name in ("flows", "returns"):
            with self.maps[name].mmap() as memory:
                memory[:] = bytes(len(memory))

    def public(self, packet: Packet | bytes) -> Outcome:
        before = self.counters()
        run = run_program(self.program.public_fd, bytes(packet))
        (verdict,) = [name for name, count in self.counters().items() if count != before[name]]
        assert run.returned == XDP_ACTIONS[ACTIONS[verdict]]
        return Outcome(verdict, run.packet)

    def private(self, packet: Packet | bytes) -> None:
        assert self.program.private_fd is not None
        run_program(self.program.private_fd, bytes(packet))

    @cached_property
    def explainers(self) -> Program:
        """Return the programs that explain packets, and compile them on first use."""
        return explainers(self.program)

    def counters(self) -> Mapping[str, int]:
        totals = self.maps["verdicts"].totals(range(len(NAMES)))
        return {name: total for name, (total,) in zip(NAMES, totals.values(), strict=True)}

    def set_node(self, node: Node) -> None:
        entry = self.maps["nodes"].Leaf()
        entry.address = _native(packed(node.address)[12:])
        entry.address6.bytes[:] = packed(node.address6)
        for mine, hop in ((entry.hop4, node.hop4), (entry.hop6, node.hop6)):
            mine.macs[:] = hop.macs
            mine.link, mine.vlan, mine.mtu, mine.on_link = hop.link, socket.htons(hop.vlan), hop.mtu, hop.on_link
        self.maps["nodes"][node.number] = entry

    def clear_node(self, node: Node) -> None:
        self.maps["nodes"].update(node.number, self.maps["nodes"].Leaf())

    def set_owner(self, node: Node | None) -> None:
        """Give every slot of every service to one node, or to no node."""
        self.set_owners([node.number if node else 0] * SLOTS)

    def set_owners(self, numbers: list[int]) -> None:
        index = SlotPages(self.maps).add(FlaggedSlotTable.of(struct.pack(f"={SLOTS}H", *numbers)))
        for service in range(len(self.settings.services)):
            self.maps["active"].update(service, index)
            self.maps["active"].update(IPV6_TABLES + service, index)

    def traffic(self, method: Method) -> dict[str, int]:
        """Return the traffic counters of a method's service that are not zero."""
        return self._traffic("service_traffic", self.settings.services.index(method.name))

    def node_traffic(self, node: Node) -> dict[str, int]:
        return self._traffic("node_traffic", node.number)

    def _traffic(self, name: str, number: int) -> dict[str, int]:
        table = self.maps[name]
        fields = [field for field, *_ in table.Leaf._fields_]
        totals = dict(zip(fields, table.totals([number])[number], strict=True))
        return {field: total for field, total in totals.items() if total}

    def _fill_directory(self) -> None:
        directory = self.maps["directory"].Leaf()
        first = memoryview(directory).cast("B")[: 2 << 16].cast("H")
        for number, listener in enumerate(self.settings.listeners, start=1):
            entry = directory.listeners[number]
            entry.address.bytes[:] = packed(listener.address)
            entry.port = socket.htons(listener.port)
            entry.target_port = socket.htons(listener.target_port)
            entry.service = self.settings.services.index(listener.service)
            entry.protocol, entry.mode = PROTOCOLS[listener.protocol], MODES[listener.mode]
            entry.tunnel, entry.affinity = listener.tunnel, listener.affinity
            chain = chain_of(listener.address, listener.port)
            entry.next, first[chain] = first[chain], number
        first.release()
        self.maps["directory"].update(0, directory)


def _native(packet_order: bytes) -> int:
    return int(struct.unpack("=I", packet_order)[0])


def ip(version: int, **fields: Any) -> Packet:
    """Return an IP header from the client to the service's address. `ttl` also sets the IPv6 hop limit."""
    if version == 4:
        return IP(**{"src": CLIENT, "dst": VIP, "id": 7, **fields})
    if "ttl" in fields:
        fields["hlim"] = fields.pop("ttl")
    return IPv6(**{"src": CLIENT6, "dst": VIP6, "fl": 5, **fields})


def tcp(method: Method, flags: str = "A", **fields: Any) -> Packet:
    return TCP(**{"sport": SPORT, "dport": method.dport, "flags": flags, **fields})


def udp(method: Method, **fields: Any) -> Packet:
    return UDP(**{"sport": SPORT, "dport": method.dport, **fields})


def from_client(packet: Packet, *tags: Packet) -> Packet:
    """Return the frame in which a packet arrives on the public side."""
    frame = Ether(src=ROUTER_MAC, dst=PUBLIC_MAC)
    for tag in tags:
        frame = frame / tag
    return frame / packet


def label_of(method: Method, packet: Packet, sport: int) -> int:
    """Return the outer flow label that the oracle expects. `sport` is used for a non-first fragment, which has no
    ports.
    """
    frame = bytes(Ether(src=ROUTER_MAC, dst=PUBLIC_MAC) / packet)
    parsed = parse(frame)
    assert not isinstance(parsed, str), parsed
    if parsed.error and (inner := quoted(frame, parsed)):
        client, port, address, protocol = inner.destination, inner.destination_port, inner.source, inner.protocol
    else:
        client, port, address, protocol = parsed.source, parsed.source_port, parsed.destination, parsed.protocol
    return flow_label(flow_hash(client, port or sport, address, method.dport, protocol))


def to_node(method: Method, packet: Packet, node: Node = NODE, outer: int | None = None, sport: int = SPORT) -> Packet:
    """Return the frame in which a client's packet should leave for a node.

    `outer` overrides the IP version of the method's tunnel.
    """
    outer = outer or method.outer
    hop = node.hop6 if outer == 6 or not node.hop4.link else node.hop4
    frame = Ether(src=PRIVATE_MAC, dst=node.mac)
    if hop.vlan:
        frame = frame / Dot1Q(vlan=hop.vlan)
    if not outer:
        return frame / packet
    traffic_class = packet.tos if IP in packet and packet.version == 4 else packet.tc
    label = label_of(method, packet, sport)
    packet = decrement_ttl(packet)
    if outer == 4:
        return frame / IP(src=SOURCE, dst=node.address, id=0, flags="DF", ttl=64, tos=traffic_class) / packet
    return frame / IPv6(src=SOURCE6, dst=node.address6, hlim=64, tc=traffic_class, fl=label) / packet


def decrement_ttl(packet: Packet) -> Packet:
    """Return a copy with a decremented TTL. It is parsed again, so that only the checksum is recomputed."""
    packet = type(packet)(bytes(packet))
    if packet.version == 4:
        packet.ttl, packet.chksum = max(packet.ttl - 1, 1), None
    else:
        packet.hlim = max(packet.hlim - 1, 1)
    return packet


def with_options(version: int) -> Packet:
    """Return an IP header with IPv4 options or an IPv6 extension header."""
    if version == 4:
        return ip(4, options=b"\x01\x01\x01\x00")
    return ip(6) / IPv6ExtHdrDestOpt()


def fragments(version: int, transport: Packet, cut: int = 32) -> tuple[Packet, Packet]:
    """Split a packet into two fragments. The first has `cut` bytes, including the ports."""
    data = bytes(ip(version) / transport)[20 if version == 4 else 40 :]
    if version == 4:
        protocol = ip(4, flags="MF") / transport
        number = IP(bytes(protocol)).proto
        first, last = ip(4, flags="MF", proto=number), ip(4, frag=cut // 8, proto=number)
    else:
        number = IPv6(bytes(ip(6) / transport)).nh
        first = ip(6) / IPv6ExtHdrFragment(nh=number, m=1, offset=0, id=9)
        last = ip(6) / IPv6ExtHdrFragment(nh=number, m=0, offset=cut // 8, id=9)
    return first / Raw(data[:cut]), last / Raw(data[cut:])


def swap_addresses(packet: Packet) -> Packet:
    """Return a copy of an IP packet with its source and destination swapped."""
    packet = packet.copy()
    packet.src, packet.dst = packet.dst, packet.src
    return packet


@contextmanager
def on_one_cpu() -> Iterator[None]:
    """Pin this process to one CPU, for tests of per-CPU state. Each pytest worker gets another CPU."""
    allowed = os.sched_getaffinity(0)
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    os.sched_setaffinity(0, {sorted(allowed)[worker % len(allowed)]})
    try:
        yield
    finally:
        os.sched_setaffinity(0, allowed)
