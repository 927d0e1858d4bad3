"""Test mode l4 with a table of packets, which gives the verdict and the exact output for each.

A row applies to both IP versions and to TCP and UDP, unless its `builders` restrict it.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from itertools import product
from operator import methodcaller
from typing import Any

import pytest
from scapy.layers.inet import ICMP, IP, TCP, UDP, IPOption_NOP
from scapy.layers.inet6 import (
    ICMPv6EchoRequest,
    IPv6,
    IPv6ExtHdrDestOpt,
    IPv6ExtHdrFragment,
    IPv6ExtHdrHopByHop,
    IPv6ExtHdrRouting,
)
from scapy.layers.l2 import ARP, Dot1Q, Ether
from scapy.packet import Packet, Padding

from tests.packet.balancer import MTU, NUMBERS, PRIVATE_LINK, Balancer
from tests.packet.cases import every_builder, every_tcp, every_udp
from tests.packet.packets import (
    BUILDERS,
    CLIENT,
    ETHERNET,
    HEADER,
    NEIGHBOUR,
    NODE_A,
    NODE_B,
    NODE_C,
    NOT_A_VIP,
    PRIVATE_MAC,
    PUBLIC_MAC,
    ROUTER_MAC,
    SECOND_VIP,
    SOURCE,
    SPORT,
    TLS,
    VIP,
    WEB,
    FrameBuilder,
    builder_id,
    packet_of,
    without_checksum,
)

Make = Callable[[FrameBuilder], Packet | bytes]

TCP_ONLY = tuple(builder for builder in BUILDERS if builder.tcp)
IPV4_ONLY = tuple(builder for builder in BUILDERS if builder.version == 4)
IPV6_ONLY = tuple(builder for builder in BUILDERS if builder.version == 6)

# The rows need their frames from several builders. These take the arguments of a builder's method, and return a Make.
from_client, to_node, from_node, to_client = (
    partial(methodcaller, name) for name in ("from_client", "to_node", "from_node", "to_client")
)


@dataclass
class Row:
    """A Row is a packet and its expected verdict. If `output` is None, the packet must stay unchanged.

    The client sends the packets in `before` first.
    """

    description: str
    packet: Make
    verdict: str
    output: Make | None = None
    before: tuple[Make, ...] = ()
    builders: tuple[FrameBuilder, ...] = BUILDERS


def ethernet(packet: Packet) -> Packet:
    return Ether(src=ROUTER_MAC, dst=PUBLIC_MAC) / packet


def cut(frame: Packet, missing: int) -> bytes:
    return bytes(frame)[:-missing]


def with_ip(packet: Packet, **fields: Any) -> bytes:
    """Return the frame with the given values in IP header fields that scapy would otherwise compute."""
    layer = packet_of(packet)
    for name, value in fields.items():
        layer.setfieldval(name, value)
    return bytes(packet)


def with_length(packet: Packet, change: int) -> bytes:
    """Return the frame with an IP length that is wrong by `change` bytes."""
    layer = packet_of(packet)
    if layer.version == 4:
        return with_ip(packet, len=len(bytes(layer)) + change)
    return with_ip(packet, plen=len(bytes(layer)) - HEADER[6] + change)


def extended(many: int) -> Packet:
    headers: Packet = IPv6ExtHdrDestOpt()
    for _ in range(many - 1):
        headers = headers / IPv6ExtHdrDestOpt()
    return headers


ALL_KINDS = (
    IPv6ExtHdrHopByHop() / IPv6ExtHdrDestOpt() / IPv6ExtHdrRouting() / IPv6ExtHdrFragment() / IPv6ExtHdrDestOpt()
)

UNFINISHED = IPv6ExtHdrRouting(segleft=1)
OPTIONS = [IPOption_NOP()] * 4


def syn(builder: FrameBuilder) -> Packet:
    return builder.from_client("S")


def opening(description: str, builders: tuple[FrameBuilder, ...] = BUILDERS, **fields: Any) -> Row:
    """Return the row of a SYN that opens a flow, and reaches the node with the same fields."""
    return Row(description, from_client("S", **fields), "opened", to_node("S", **fields), builders=builders)


def reply(description: str, flags: str = "A", builders: tuple[FrameBuilder, ...] = BUILDERS, **fields: Any) -> Row:
    """Return the row of a reply that reaches the client with the same fields."""
    return Row(description, from_node(flags, **fields), "returned", to_client(flags, **fields), builders=builders)


PUBLIC = [
    opening("the first packet opens a flow"),
    Row("it comes again", syn, "forwarded", to_node("S"), (syn,)),
    Row("a packet of a flow", from_client(), "forwarded", to_node(), (syn,)),
    Row("data", from_client("PA", payload=b"GET /"), "forwarded", to_node("PA", payload=b"GET /"), (syn,)),
    Row("an odd number of bytes", from_client("PA", payload=b"x"), "forwarded", to_node("PA", payload=b"x"), (syn,)),
    Row("FIN", from_client("FA"), "forwarded", to_node("FA"), (syn,), TCP_ONLY),
    Row("RST", from_client("R"), "forwarded", to_node("R"), (syn,), TCP_ONLY),
    Row("the other address", from_client("S", to=SECOND_VIP), "opened", to_node("S")),
    opening("a service that keeps its port", dport=TLS),
    opening("a port below 1024 is kept too", TCP_ONLY, sport=1),
    Row("two hops left", from_client("S", ttl=2), "opened", to_node("S", ttl=1)),
    opening("options are forwarded", IPV4_ONLY, options=OPTIONS),
    opening("an extension header is forwarded", IPV6_ONLY, between=extended(1)),
    opening("every kind of extension header", IPV6_ONLY, between=ALL_KINDS),
    opening("six extension headers", IPV6_ONLY, between=extended(6)),
    Row(
        "padding is forwarded",
        lambda builder: syn(builder) / Padding(bytes(6)),
        "opened",
        lambda builder: builder.to_node("S") / Padding(bytes(6)),
    ),
    # These packets are passed to the kernel unchanged.
    Row("another address", from_client("S", to=NOT_A_VIP), "no_service"),
    Row("another port", from_client("S", dport=81), "no_service"),
    Row("the port of another address", from_client("S", to=SECOND_VIP, dport=TLS), "no_service"),
    Row("another address, one hop left", from_client("S", to=NOT_A_VIP, ttl=1), "no_service"),
    Row(
        "a first fragment for another address",
        lambda builder: builder.fragments(builder.from_client(to=NOT_A_VIP, payload=bytes(64)))[0],
        "no_service",
    ),
    Row(
        "a later fragment",
        lambda builder: builder.fragments(builder.from_client(payload=bytes(64)))[1],
        "later_fragment",
    ),
    *(
        Row(f"{flags or 'no flags'} without a flow", from_client(flags), "no_flow", builders=TCP_ONLY)
        for flags in ("A", "FA", "R", "SA", "SF", "SR", "")
    ),
    Row("another client's flow", from_client(sport=SPORT + 1), "no_flow", None, (syn,), TCP_ONLY),
    Row("the client's flow to the other address", from_client(to=SECOND_VIP), "no_flow", None, (syn,), TCP_ONLY),
    Row(
        "a routing header that names another hop",
        from_client("S", between=IPv6ExtHdrDestOpt() / UNFINISHED),
        "other_protocol",
        builders=IPV6_ONLY,
    ),
    # These packets are at the limit of their TTL, or are dropped.
    Row("one hop left", from_client("S", ttl=1), "opened", to_node("S", ttl=0)),
    Row("no hop left", from_client("S", ttl=0), "ttl_expired"),
    Row("no hop left, of a flow", from_client(ttl=0), "ttl_expired", None, (syn,)),
    Row(
        "half an IP header", lambda builder: bytes(syn(builder))[: ETHERNET + HEADER[builder.version] - 1], "malformed"
    ),
    Row("half a transport header", lambda builder: cut(syn(builder), 1), "malformed"),
    Row(
        "a version that does not fit", lambda builder: with_ip(syn(builder), version=10 - builder.version), "malformed"
    ),
    Row("a length beyond the frame", lambda builder: with_length(syn(builder), 1), "malformed"),
    Row("a length within the transport header", lambda builder: with_length(syn(builder), -1), "malformed"),
    Row("a header of 16 bytes", lambda builder: with_ip(syn(builder), ihl=4), "malformed", builders=IPV4_ONLY),
    Row(
        "a header longer than the packet",
        lambda builder: with_ip(syn(builder), ihl=15),
        "malformed",
        builders=IPV4_ONLY,
    ),
    Row(
        "a length within its own header", lambda builder: with_ip(syn(builder), len=19), "malformed", builders=IPV4_ONLY
    ),
    Row("seven extension headers", from_client("S", between=extended(7)), "extensions", builders=IPV6_ONLY),
    Row(
        "an extension header beyond the packet",
        from_client("S", between=IPv6ExtHdrDestOpt(len=20)),
        "malformed",
        builders=IPV6_ONLY,
    ),
]

PRIVATE = [
    reply("the first reply", "SA"),
    reply("data", "PA", payload=b"200 OK"),
    reply("an odd number of bytes", "PA", payload=b"x"),
    reply("FIN", "FA", TCP_ONLY),
    reply("RST", "RA", TCP_ONLY),
    Row("two hops left", from_node(ttl=2), "returned", to_client(ttl=1)),
    reply("options are forwarded", builders=IPV4_ONLY, options=OPTIONS),
    reply("an extension header is forwarded", builders=IPV6_ONLY, between=extended(1)),
    reply("every kind of extension header", builders=IPV6_ONLY, between=ALL_KINDS),
    Row(
        "padding is forwarded",
        lambda builder: builder.from_node() / Padding(bytes(6)),
        "returned",
        lambda builder: builder.to_client() / Padding(bytes(6)),
    ),
    # These packets are passed to the kernel unchanged.
    Row("to another address", from_node(to=NODE_B), "not_a_reply"),
    Row("to another port", from_node(dport=SPORT + 1), "not_a_reply"),
    Row("from another port", from_node(sport=WEB), "not_a_reply"),
    Row("from another node", from_node(node=NODE_B), "not_a_reply"),
    Row("to another address, one hop left", from_node(to=NODE_B, ttl=1), "not_a_reply"),
    Row("a later fragment", lambda builder: builder.fragments(builder.from_node(payload=bytes(64)))[1], "not_a_reply"),
    Row("half a transport header", lambda builder: cut(builder.from_node(), 1), "not_a_reply"),
    Row("a length beyond the frame", lambda builder: with_length(builder.from_node(), 1), "not_a_reply"),
    Row("seven extension headers", from_node(between=extended(7)), "not_a_reply", builders=IPV6_ONLY),
    Row("a routing header that names another hop", from_node(between=UNFINISHED), "not_a_reply", builders=IPV6_ONLY),
    # This packet is dropped.
    Row("one hop left", from_node(ttl=1), "ttl_expired"),
]

THREE_TAGS = bytes(ethernet(Dot1Q() / Dot1Q() / Dot1Q() / IP(dst=VIP) / TCP(dport=WEB)))
OTHERS = {
    "an Ethernet header alone": (bytes(ethernet(IP()))[:ETHERNET], "malformed"),
    "ARP": (ethernet(ARP()), "not_ip"),
    "three VLANs": (THREE_TAGS, "not_ip"),
    "half a tag": (THREE_TAGS[:17], "malformed"),
    "half a second tag": (THREE_TAGS[:21], "malformed"),
    "a tag and no packet": (bytes(ethernet(Dot1Q() / IP()))[:18], "malformed"),
    "something else in a VLAN": (ethernet(Dot1Q(vlan=7, type=0x88CC) / bytes(40)), "not_ip"),
    "an echo request": (ethernet(IP(dst=VIP) / ICMP()), "other_protocol"),
    "an echo request by IPv6": (ethernet(IPv6(dst=BUILDERS[-1].address(VIP)) / ICMPv6EchoRequest()), "other_protocol"),
    "GRE": (ethernet(IP(dst=VIP, proto=47) / bytes(8)), "other_protocol"),
    "no next header": (ethernet(IPv6(dst=BUILDERS[-1].address(VIP), nh=59)), "other_protocol"),
}

OTHERS_BACK = {
    "ARP": Ether(dst=PRIVATE_MAC) / ARP(),
    "an echo reply": Ether(dst=PRIVATE_MAC) / IP(src=NODE_A, dst=SOURCE) / ICMP(type=0),
    "through this machine": Ether(dst=PRIVATE_MAC) / IP(src=NODE_B, dst=CLIENT) / UDP(),
}


def cells(rows: Iterable[Row]) -> pytest.MarkDecorator:
    cases = [(row, builder) for row, builder in product(rows, BUILDERS) if builder in row.builders]
    ids = [f"{row.description}, {builder_id(builder)}" for row, builder in cases]
    return pytest.mark.parametrize(("row", "builder"), cases, ids=ids)


@cells(PUBLIC)
def test_public_side(balancer: Balancer, row: Row, builder: FrameBuilder) -> None:
    for before in row.before:
        balancer.public(before(builder))
    balancer.public(row.packet(builder)).must_be(row.verdict, (row.output or row.packet)(builder))


@cells(PRIVATE)
def test_private_side_of_an_open_flow(balancer: Balancer, row: Row, builder: FrameBuilder) -> None:
    balancer.public(syn(builder))
    balancer.private(row.packet(builder)).must_be(row.verdict, (row.output or row.packet)(builder))


@pytest.mark.parametrize("case", OTHERS)
def test_frames_that_are_neither_tcp_nor_udp(balancer: Balancer, case: str) -> None:
    frame, verdict = OTHERS[case]
    balancer.public(frame).must_be(verdict, frame)


@pytest.mark.parametrize("case", OTHERS_BACK)
def test_frames_that_are_no_reply(balancer: Balancer, case: str) -> None:
    balancer.private(OTHERS_BACK[case]).must_be("not_a_reply", OTHERS_BACK[case])


@every_builder
@pytest.mark.parametrize(("owner", "verdict"), [(None, "no_node"), (NODE_B, "no_node"), (NODE_C, "no_neighbour")])
def test_a_slot_needs_an_owner_that_is_there_and_has_a_next_hop(
    balancer: Balancer, builder: FrameBuilder, owner: str | None, verdict: str
) -> None:
    balancer.set_slots(owner)
    balancer.maps.clear_node(NUMBERS[NODE_B])
    balancer.public(syn(builder)).must_be(verdict, syn(builder))
    assert not balancer.flows.entries()
    assert not balancer.returns.entries()


@every_builder
def test_the_next_hop_is_lost_while_a_flow_is_open(balancer: Balancer, builder: FrameBuilder) -> None:
    balancer.public(syn(builder))
    balancer.set_node(NUMBERS[NODE_A], NODE_A, link=0)
    balancer.public(builder.from_client()).must_be("no_neighbour", builder.from_client())
    balancer.set_node(NUMBERS[NODE_A], NODE_A)
    balancer.public(builder.from_client()).must_be("forwarded", builder.to_node())


@every_tcp
def test_a_dropped_reset_does_not_end_the_flow(balancer: Balancer, builder: FrameBuilder) -> None:
    """The node has not received the reset, so its connection is still open."""
    balancer.public(syn(builder))
    too_small = "too_big_quiet" if builder.version == 4 else "too_narrow"
    for link, mtu, verdict in ((0, MTU, "no_neighbour"), (PRIVATE_LINK, 39, too_small)):
        balancer.set_node(NUMBERS[NODE_A], NODE_A, link=link, mtu=mtu)
        balancer.public(builder.from_client("R")).must_be(verdict, builder.from_client("R"))
        assert [entry.flags & {"ended"} for entry in balancer.returns.entries()] == [frozenset()]
    balancer.set_node(NUMBERS[NODE_A], NODE_A)
    balancer.public(builder.from_client("R")).must_be("forwarded", builder.to_node("R"))
    assert [entry.flags & {"ended"} for entry in balancer.returns.entries()] == [{"ended"}]


@every_builder
def test_the_node_has_no_ipv6_address(balancer: Balancer, builder: FrameBuilder) -> None:
    balancer.set_node(NUMBERS[NODE_A], NODE_A, address6="")
    if builder.version == 6:
        balancer.public(syn(builder)).must_be("no_address6", syn(builder))
        assert not balancer.returns.entries()
    else:
        balancer.public(syn(builder)).must_be("opened", builder.to_node("S"))


@every_builder
@pytest.mark.parametrize("is_number_reused", [False, True])
def test_the_flows_node_is_gone(balancer: Balancer, builder: FrameBuilder, is_number_reused: bool) -> None:
    """If another node has got its number, the generation distinguishes the two. Any datagram opens a UDP flow."""
    balancer.public(syn(builder))
    if is_number_reused:
        balancer.set_node(NUMBERS[NODE_A], NODE_B)
    else:
        balancer.private(builder.from_node("SA"))
        balancer.set_slots(NODE_B)
        balancer.maps.clear_node(NUMBERS[NODE_A])
    if builder.tcp:
        balancer.public(builder.from_client()).must_be("node_gone", builder.from_client())
    balancer.public(syn(builder)).must_be("opened", builder.to_node("S", node=NODE_B))
    assert [entry.generation for entry in balancer.flows.entries()] == [is_number_reused]
    balancer.public(builder.from_client()).must_be("forwarded", builder.to_node(node=NODE_B))


@every_builder
def test_a_node_that_comes_back_has_its_flows(balancer: Balancer, builder: FrameBuilder) -> None:
    balancer.public(syn(builder))
    balancer.maps.clear_node(NUMBERS[NODE_A])
    balancer.set_slots(None)
    expected = "node_gone" if builder.tcp else "no_node"
    balancer.public(builder.from_client()).must_be(expected, builder.from_client())
    balancer.reset_nodes()
    balancer.public(builder.from_client()).must_be("forwarded", builder.to_node())


@every_builder
def test_a_flow_stays_with_its_node_when_the_slots_change(balancer: Balancer, builder: FrameBuilder) -> None:
    """The same happens while a node drains: it owns no slots, but is still in the map."""
    balancer.public(syn(builder))
    balancer.private(builder.from_node("SA"))
    for owner in (NODE_B, None, NODE_C, NODE_A):
        balancer.set_slots(owner)
        balancer.public(builder.from_client()).must_be("forwarded", builder.to_node())
        balancer.public(syn(builder)).must_be("forwarded", builder.to_node("S"))
        balancer.private(builder.from_node()).must_be("returned", builder.to_client())


@every_builder
def test_two_nodes_at_one_address_never_share_a_port(balancer: Balancer, builder: FrameBuilder) -> None:
    """This happens when an agent is renamed, while the node with its former name keeps its connections."""
    balancer.public(syn(builder))
    balancer.set_node(NUMBERS[NODE_B], NODE_A)
    balancer.set_slots(NODE_B)
    assert balancer.public(builder.from_client("S", client=NEIGHBOUR)).verdict == "opened"
    ports = {entry.node: entry.source_port for entry in balancer.flows.entries()}
    for node, client in ((NODE_A, CLIENT), (NODE_B, NEIGHBOUR)):
        reply = builder.from_node("SA", dport=ports[NUMBERS[node]])
        balancer.private(reply).must_be("returned", builder.to_client("SA", client=client))


@every_tcp
def test_while_tables_are_migrated_a_flow_may_only_seem_to_be_missing(
    balancer: Balancer, builder: FrameBuilder
) -> None:
    """The packet is dropped, so that TCP retransmits it. If it were passed, the kernel would answer with a reset."""
    balancer.public(syn(builder))
    for until, verdict in ((balancer.jiffies(1), "taking_over"), (balancer.jiffies(-1), "no_flow"), (0, "no_flow")):
        balancer.table("globals").field("takeover").cast("Q")[0] = until
        other_client = builder.from_client(sport=SPORT + 1)
        balancer.public(other_client).must_be(verdict, other_client)
        balancer.public(builder.from_client()).must_be("forwarded", builder.to_node())
    balancer.table("globals").field("takeover").cast("Q")[0] = balancer.jiffies(1)
    balancer.public(builder.from_client("S", sport=7_000)).must_be("opened", builder.to_node("S", sport=7_000))


@every_udp
def test_a_datagram_without_a_checksum_is_left_without_one(balancer: Balancer, builder: FrameBuilder) -> None:
    """RFC 768 allows a zero checksum in IPv4, and RFC 6936 in IPv6."""

    balancer.public(without_checksum(syn(builder))).must_be("opened", without_checksum(builder.to_node("S")))
    balancer.public(without_checksum(builder.from_client())).must_be("forwarded", without_checksum(builder.to_node()))
    balancer.private(without_checksum(builder.from_node())).must_be("returned", without_checksum(builder.to_client()))
