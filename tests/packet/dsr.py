"""Run single frames through a load balancer that has services of every mode, and build frames for it.

The tests of direct server return (l2 and l3) use this. Each forwarding method has a service on its own port, and each
node differs from the normal one in one respect.
"""

import os
import socket
import struct
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import product
from typing import Any

import pytest
from scapy.layers.inet import ICMP, IP, TCP, UDP
from scapy.layers.inet6 import ICMPv6PacketTooBig, IPv6, IPv6ExtHdrDestOpt
from scapy.layers.l2 import Dot1Q, Ether
from scapy.packet import Packet, Raw

from gale.dataplane.balancing.slot_moves import FlaggedSlotTable
from gale.dataplane.balancing.slot_pages import SlotPages
from gale.dataplane.encoding.address import packed
from gale.dataplane.encoding.links import NO_HOP, PUBLIC_LINK, Hop
from gale.dataplane.inspection.explain import explainers
from gale.dataplane.listening import directory_map
from gale.dataplane.listening.listeners import assign_numbers
from gale.dataplane.programs.program import Program, load
from gale.dataplane.settings import IPV6_TABLES, PROTOCOLS, DataplaneSettings, Listener
from gale.linux.bpf.test_run import run_program
from tests.packet.balancer import (
    ACTIONS,
    NAMES,
    UNSHIFTED,
    XDP_ACTIONS,
    Outcome,
    clear_globals,
    mac,
    seeded_secrets,
    wipe,
)
from tests.packet.oracle import slot
from tests.packet.oracle.build import flow_label
from tests.packet.oracle.parse import parse, quoted
from tests.packet.oracle.slots import flow_hash
from tests.packet.packets import (
    CLIENT,
    PRIVATE_MAC,
    PUBLIC_MAC,
    ROUTER,
    ROUTER_MAC,
    SOURCE,
    SPORT,
    VIP,
    FrameBuilder,
    six,
)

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
    own = f"02:00:00:00:02:{number:02x}"
    macs = mac(own + PRIVATE_MAC)
    hop4 = Hop(**{"macs": macs, "link": PRIVATE_LINK, "vlan": vlan, "mtu": MTU, "on_link": True, **hop})
    return Node(number, f"10.0.0.{number}", f"2001:db8:1::{number}", own, hop4, hop4)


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


class DsrBalancer:
    """A DsrBalancer is the loaded programs and maps of a load balancer with services of every mode.

    There is one service for each of METHODS and one for L4. Each listens on both IP versions, for TCP and UDP.
    """

    def __init__(self, settings: DataplaneSettings = SETTINGS) -> None:
        self.settings = settings
        self.program = load(settings, secrets=seeded_secrets(settings), sizes=UNSHIFTED)
        self.maps = self.program.maps
        directory, own = self.maps["directory"].Leaf(), {4: SOURCE, 6: SOURCE6}
        directory_map.write(assign_numbers(settings.listeners, settings.services), directory, own)
        self.maps["directory"].update(0, directory)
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
        wipe(self.maps, "flows", "returns")
        clear_globals(self.maps, "empty_since")

    def public(self, packet: Packet | bytes) -> Outcome:
        before = self.counters()
        run = run_program(self.program.public_fd, bytes(packet))
        (verdict,) = [name for name, count in self.counters().items() if count != before[name]]
        assert run.returned == XDP_ACTIONS[ACTIONS[verdict]]
        return Outcome(verdict, run.packet)

    def private(self, packet: Packet | bytes) -> None:
        assert self.program.private_fd is not None
        run_program(self.program.private_fd, bytes(packet))

    def must_forward(self, method: Method, packet: Packet, node: Node = NODE, verdict: str = "") -> None:
        """Assert that a client's packet leaves for this node, with the method's verdict unless another is given."""
        self.public(from_client(packet)).must_be(verdict or method.verdict, to_node(method, packet, node))

    def must_not_forward(self, packet: Packet, verdict: str) -> None:
        """Assert that a client's packet gets this verdict, and stays unchanged."""
        self.public(from_client(packet)).must_be(verdict, from_client(packet))

    @cached_property
    def explainers(self) -> Program:
        """Return the programs that explain packets, and compile them on first use."""
        return explainers(self.program)

    def counters(self) -> Mapping[str, int]:
        totals = self.maps["verdicts"].totals(range(len(NAMES)))
        return {name: total for name, (total,) in zip(NAMES, totals.values(), strict=True)}

    def set_node(self, node: Node) -> None:
        entry = self.maps["nodes"].Leaf()
        entry.address = int.from_bytes(packed(node.address)[12:], sys.byteorder)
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

    def share_slots(self, *nodes: Node) -> None:
        """Give the slots of every service to these nodes in turn."""
        self.set_owners([nodes[number % len(nodes)].number for number in range(SLOTS)])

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


@dataclass(frozen=True)
class Kind:
    """A Kind of traffic is a forwarding method, an IP version and a transport protocol, which is `tcp` or `udp`."""

    method: Method
    version: int
    transport: Callable[..., Packet]

    def __str__(self) -> str:
        return f"{self.method.name}, {self.transport.__name__}{self.version}"

    def address(self, who: str) -> str:
        return six(who) if self.version == 6 else who

    def segment(self, **fields: Any) -> Packet:
        return self.transport(self.method, **fields)

    def packet(self, sport: int = SPORT, **fields: Any) -> Packet:
        """Return a client's packet. `fields` are those of its IP header."""
        return ip(self.version, **fields) / self.segment(sport=sport)

    def reply(self, client_port: int = SPORT) -> Packet:
        """Return a packet that a node has sent to the client."""
        header = ip(self.version, src=self.address(VIP), dst=self.address(CLIENT))
        return header / self.segment(sport=self.method.dport, dport=client_port) / bytes(64)

    def error(self, icmp: Packet, quoted: Packet | bytes, **fields: Any) -> Packet:
        """Return a router's ICMP error to the service's address."""
        return ip(self.version, src=self.address(ROUTER), **fields) / icmp / Raw(bytes(quoted))

    def slot(self, sport: int) -> int:
        """Return the slot that the oracle computes for this port of the client."""
        protocol = PROTOCOLS[self.transport.__name__]
        return slot(self.address(CLIENT), sport, self.address(VIP), self.method.dport, SLOTS, protocol)


def each_kind(methods: Iterable[Method] = METHODS, transports: Iterable[Callable] = (tcp, udp)) -> pytest.MarkDecorator:
    """Return a mark that runs a test with these methods and transport protocols, in both IP versions."""
    return pytest.mark.parametrize("kind", [Kind(*case) for case in product(methods, VERSIONS, transports)], ids=str)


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


def too_big(packet: Packet, mtu: int, tags: Iterable[Packet] = ()) -> Packet:
    """Return the error for a client's IP packet that is too big, which has the MTU and the start of the packet."""
    frame = Ether(src=PUBLIC_MAC, dst=ROUTER_MAC)
    for tag in tags:
        frame = frame / tag
    # The quote is given as bytes, or else scapy would compute the checksum over its own reading of it.
    if packet.version == 4:
        icmp = ICMP(type=3, code=4, nexthopmtu=mtu)
        return frame / IP(src=VIP, dst=CLIENT, id=0, tos=0xC0, ttl=64) / icmp / bytes(packet)[:128]
    return frame / IPv6(src=VIP6, dst=CLIENT6, tc=0xC0, hlim=64) / ICMPv6PacketTooBig(mtu=mtu) / bytes(packet)[:1232]


def with_options(version: int) -> Packet:
    """Return an IP header with IPv4 options or an IPv6 extension header."""
    if version == 4:
        return ip(4, options=b"\x01\x01\x01\x00")
    return ip(6) / IPv6ExtHdrDestOpt()


def fragments(version: int, transport: Packet, cut: int = 32) -> tuple[Packet, Packet]:
    """Split a packet into two fragments. The first has `cut` bytes, including the ports."""
    return FrameBuilder(version).fragments(ip(version) / transport, cut)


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
