"""Test special frames in mode l4: fragments, VLAN tags, and packets that exceed the MTU."""

from collections.abc import Sequence
from typing import Any

import pytest
from scapy.layers.inet import ICMP, IP
from scapy.layers.inet6 import ICMPv6PacketTooBig, IPv6
from scapy.layers.l2 import Dot1AD, Dot1Q, Ether
from scapy.packet import Packet

from gale.linux.bpf import jiffies
from tests.packet.balancer import MTU, NUMBERS, Balancer, Outcome
from tests.packet.dsr import on_one_cpu
from tests.packet.packets import (
    BUILDERS,
    CLIENT,
    HEADER,
    NEIGHBOUR,
    NODE_A,
    NODE_B,
    PUBLIC_MAC,
    ROUTER_MAC,
    SPORT,
    VIP,
    FrameBuilder,
    builder_id,
    packet_of,
)

DATA = bytes(range(120))
FRAGMENTS_LIVE_S = 30
ANSWERS_PER_S = 1000
QUOTED = {4: 128, 6: 1232}
"""A "packet too big" error quotes this many bytes of the packet."""
TRANSPORT = {"tcp": 20, "udp": 8}

TAGS: dict[str, Sequence[Packet]] = {
    "none": (),
    "one": (Dot1Q(vlan=7, prio=3),),
    "one of a provider": (Dot1AD(vlan=8, dei=1),),
    "two": (Dot1Q(vlan=8), Dot1Q(vlan=7)),
    "a provider's and one": (Dot1AD(vlan=8), Dot1Q(vlan=7)),
}

every_builder = pytest.mark.parametrize("builder", BUILDERS, ids=builder_id)
every_tag = pytest.mark.parametrize("tags", TAGS.values(), ids=TAGS.keys())
every_hop = pytest.mark.parametrize("vlan", [0, 9], ids=["to untagged", "to tagged"])


def must_both_be(outcomes: Sequence[Outcome], verdict: str, expected: Sequence[Packet]) -> None:
    for outcome, packet in zip(outcomes, expected, strict=True):
        outcome.must_be(verdict, packet)


# Fragments


def fragments_with_id(builder: FrameBuilder, packet: Packet, number: int) -> tuple[Packet, Packet]:
    """Return the packet's fragments with the ID that the load balancer assigns."""
    return builder.fragments(packet, identity=number)


@every_builder
def test_fragments_follow_their_first(balancer: Balancer, builder: FrameBuilder) -> None:
    """This holds in both directions. The checksum in the first fragment covers the whole datagram."""
    balancer.public(builder.from_client("S"))
    inbound = builder.fragments(builder.from_client(payload=DATA))
    must_both_be(
        [balancer.public(part) for part in inbound],
        "forwarded",
        fragments_with_id(builder, builder.to_node(payload=DATA), 1),
    )
    outbound = builder.fragments(builder.from_node(payload=DATA))
    must_both_be(
        [balancer.private(part) for part in outbound],
        "returned",
        fragments_with_id(builder, builder.to_client(payload=DATA), 2),
    )


@every_builder
def test_fragments_of_two_clients_get_different_ids(balancer: Balancer, builder: FrameBuilder) -> None:
    """Both clients use the same ID, and the node sees a single sender (RFC 6864). A duplicate keeps its new ID."""
    for client in (CLIENT, NEIGHBOUR):
        balancer.public(builder.from_client("S", client=client, sport=SPORT + (client == NEIGHBOUR)))
    firsts, lasts = zip(
        builder.fragments(builder.from_client(payload=DATA)),
        builder.fragments(builder.from_client(payload=DATA, client=NEIGHBOUR, sport=SPORT + 1)),
        strict=True,
    )
    first = fragments_with_id(builder, builder.to_node(payload=DATA), 1)
    second = fragments_with_id(builder, builder.to_node(payload=DATA, sport=SPORT + 1), 2)
    for _ in range(2):
        must_both_be([balancer.public(part) for part in firsts], "forwarded", (first[0], second[0]))
        must_both_be([balancer.public(part) for part in lasts], "forwarded", (first[1], second[1]))


@every_builder
def test_fragments_of_two_nodes_get_different_ids(balancer: Balancer, builder: FrameBuilder) -> None:
    """Their client sees a single sender, which is the service."""
    balancer.public(builder.from_client("S"))
    balancer.set_slots(NODE_B)
    balancer.public(builder.from_client("S", sport=SPORT + 1))
    for number, (node, port) in enumerate(((NODE_A, SPORT), (NODE_B, SPORT + 1)), start=1):
        parts = builder.fragments(builder.from_node(node=node, dport=port, payload=DATA))
        expected = fragments_with_id(builder, builder.to_client(dport=port, payload=DATA), number)
        must_both_be([balancer.private(part) for part in parts], "returned", expected)


@pytest.mark.parametrize("builder", [builder for builder in BUILDERS if not builder.tcp], ids=builder_id)
def test_a_first_fragment_opens_a_flow(balancer: Balancer, builder: FrameBuilder) -> None:
    first, last = builder.fragments(builder.from_client(payload=DATA))
    expected = fragments_with_id(builder, builder.to_node(payload=DATA), 1)
    balancer.public(first).must_be("opened", expected[0])
    balancer.public(last).must_be("forwarded", expected[1])


@every_builder
def test_fragments_of_a_flow_whose_port_is_not_its_clients(balancer: Balancer, builder: FrameBuilder) -> None:
    balancer.public(builder.from_client("S", client=NEIGHBOUR))
    balancer.public(builder.from_client("S"))
    (port,) = (entry.source_port for entry in balancer.flows.entries() if entry.client == builder.address(CLIENT))
    assert port != SPORT
    inbound = builder.fragments(builder.from_client(payload=DATA))
    expected = fragments_with_id(builder, builder.to_node(sport=port, payload=DATA), 1)
    must_both_be([balancer.public(part) for part in inbound], "forwarded", expected)


@every_builder
def test_a_fragment_that_overtakes_its_first(balancer: Balancer, builder: FrameBuilder) -> None:
    balancer.public(builder.from_client("S"))
    first, last = builder.fragments(builder.from_client(payload=DATA))
    balancer.public(last).must_be("later_fragment", last)
    assert balancer.public(first).verdict == "forwarded"
    assert balancer.public(last).verdict == "forwarded"
    first, last = builder.fragments(builder.from_node(payload=DATA))
    balancer.private(last).must_be("not_a_reply", last)
    assert balancer.private(first).verdict == "returned"
    assert balancer.private(last).verdict == "returned"


@every_builder
@pytest.mark.parametrize("field", ["id", "src", "dst"])
def test_a_fragment_of_another_packet(balancer: Balancer, builder: FrameBuilder, field: str) -> None:
    balancer.public(builder.from_client("S"))
    first, last = builder.fragments(builder.from_client(payload=DATA))
    assert balancer.public(first).verdict == "forwarded"
    layer = packet_of(last)
    if field == "id":
        (layer if builder.version == 4 else layer.payload).setfieldval("id", 8)
    else:
        layer.setfieldval(field, builder.address(NEIGHBOUR))
    last = Ether(bytes(last))
    balancer.public(last).must_be("later_fragment", last)


@every_builder
def test_a_first_fragment_is_forgotten(balancer: Balancer, builder: FrameBuilder) -> None:
    balancer.public(builder.from_client("S"))
    first, last = builder.fragments(builder.from_client(payload=DATA))
    balancer.public(first)
    table = balancer.table("fragments")
    for key, seen in table.entries():
        seen.seen -= (FRAGMENTS_LIVE_S - 10) * jiffies.per_second()
        table[key] = seen
    assert balancer.public(last).verdict == "forwarded"
    for key, seen in table.entries():
        seen.seen -= 11 * jiffies.per_second()
        table[key] = seen
    balancer.public(last).must_be("later_fragment", last)


@every_builder
def test_a_first_fragment_too_short_for_its_ports(balancer: Balancer, builder: FrameBuilder) -> None:
    first, _ = builder.fragments(builder.from_client("S", payload=DATA), cut=8 if builder.tcp else 0)
    balancer.public(first).must_be("malformed", first)


# VLANs


@every_hop
@every_tag
@every_builder
def test_a_frame_leaves_with_the_tag_of_its_next_hop(
    balancer: Balancer, builder: FrameBuilder, tags: tuple[Packet, ...], vlan: int
) -> None:
    balancer.set_node(NUMBERS[NODE_A], NODE_A, vlan=vlan)
    hop = (Dot1Q(vlan=vlan),) if vlan else ()
    balancer.public(builder.from_client("S", tags=tags)).must_be("opened", builder.to_node("S", tags=hop))
    balancer.public(builder.from_client(tags=tags)).must_be("forwarded", builder.to_node(tags=hop))
    seen = bytes(packet_of(builder.to_client(ttl=64)))
    error = builder.error((ROUTER_MAC, PUBLIC_MAC), (NEIGHBOUR, VIP), seen, tags=tags)
    assert (
        balancer.public(error).packet[: 14 + 4 * bool(vlan)] == bytes(builder.to_node(tags=hop))[: 14 + 4 * bool(vlan)]
    )


@every_hop
@every_tag
@every_builder
def test_a_reply_leaves_with_the_tags_of_its_client(
    balancer: Balancer, builder: FrameBuilder, tags: tuple[Packet, ...], vlan: int
) -> None:
    """The kernel keeps the outer tag outside the frame, where a test run does not show it. test_live.py checks it."""
    balancer.public(builder.from_client("S", tags=tags))
    hop = (Dot1Q(vlan=vlan),) if vlan else ()
    inside = tuple(Dot1Q(vlan=tag.vlan) for tag in tags[1:])
    balancer.private(builder.from_node("SA", tags=hop)).must_be("returned", builder.to_client("SA", tags=inside))


@every_builder
def test_replies_go_to_where_the_clients_last_frames_came_from(balancer: Balancer, builder: FrameBuilder) -> None:
    """The client's next hop may change to another router or VLAN. The packet path checks at most once a second."""
    balancer.public(builder.from_client("S", tags=TAGS["two"]))
    balancer.private(builder.from_node("SA")).must_be("returned", builder.to_client("SA", tags=(Dot1Q(vlan=7),)))
    balancer.public(builder.from_client())
    moved = builder.from_client()
    moved[Ether].src = "02:00:00:00:01:77"
    expected = builder.to_client()
    expected[Ether].dst = "02:00:00:00:01:77"
    balancer.idle(2)
    balancer.public(moved)
    balancer.private(builder.from_node()).must_be("returned", expected)


@every_tag
def test_a_frame_for_no_service_keeps_its_tags(balancer: Balancer, tags: tuple[Packet, ...]) -> None:
    for builder in BUILDERS:
        frame = builder.from_client(dport=9, tags=tags)
        balancer.public(frame).must_be("no_service", frame)


# Too big


def sized(builder: FrameBuilder, size: int, flags: str = "A", **more: Any) -> Packet:
    """Return a client's frame whose IP packet has the given size."""
    return builder.from_client(
        flags, payload=bytes(size - HEADER[builder.version] - TRANSPORT[builder.protocol]), **more
    )


def answer(builder: FrameBuilder, packet: Packet, tags: Sequence[Packet] = ()) -> Packet:
    """Return the error for a packet that is too big, which has the MTU and the start of the packet."""
    frame = Ether(src=PUBLIC_MAC, dst=ROUTER_MAC)
    for tag in tags:
        frame = frame / tag.copy()
    quoted = bytes(packet_of(packet))[: QUOTED[builder.version]]
    ends = {"src": builder.address(VIP), "dst": builder.address(CLIENT)}
    if builder.version == 4:
        head = IP(**ends, id=0, ttl=64, tos=0xC0) / ICMP(type=3, code=4, reserved=0, length=0, nexthopmtu=MTU)
    else:
        head = IPv6(**ends, hlim=64, tc=0xC0) / ICMPv6PacketTooBig(mtu=MTU)
    return frame / head / quoted


@every_tag
@every_builder
def test_a_packet_above_the_mtu_towards_the_node_is_answered(
    balancer: Balancer, builder: FrameBuilder, tags: tuple[Packet, ...]
) -> None:
    balancer.public(builder.from_client("S", tags=tags))
    balancer.public(sized(builder, MTU, tags=tags)).must_be(
        "forwarded", builder.to_node(payload=bytes(max_payload(builder)))
    )
    packet = sized(builder, MTU + 1, tags=tags)
    balancer.public(packet).must_be("too_big", answer(builder, packet, tags))


def max_payload(builder: FrameBuilder) -> int:
    """Return the payload size of the largest packet that fits."""
    return MTU - HEADER[builder.version] - TRANSPORT[builder.protocol]


@every_builder
def test_a_packet_above_the_mtu_opens_no_flow(balancer: Balancer, builder: FrameBuilder) -> None:
    packet = sized(builder, MTU + 1, "S")
    balancer.public(packet).must_be("too_big", answer(builder, packet))
    assert not balancer.flows.entries()
    assert not balancer.returns.entries()


def test_errors_are_rate_limited(balancer: Balancer) -> None:
    """Each CPU sends a limited number per second."""
    packet = sized(BUILDERS[0], MTU + 1, "S")
    with on_one_cpu():
        balancer.public(packet)
        table = balancer.table("scratches")
        leaves = table[0]
        for leaf in leaves:
            leaf.answer_rate.start, leaf.answer_rate.answers = balancer.jiffies(0), ANSWERS_PER_S - 1
        table.update(0, b"".join(map(bytes, leaves)))
        verdicts = [balancer.public(packet).verdict for _ in range(3)]
        assert verdicts == ["too_big", "too_big_quiet", "too_big_quiet"]
        for leaf in leaves:
            leaf.answer_rate.start, leaf.answer_rate.answers = balancer.jiffies(-1), ANSWERS_PER_S
        table.update(0, b"".join(map(bytes, leaves)))
        assert balancer.public(packet).verdict == "too_big"


@every_builder
def test_a_later_fragment_is_not_answered(balancer: Balancer, builder: FrameBuilder) -> None:
    balancer.set_node(NUMBERS[NODE_A], NODE_A, mtu=100)
    balancer.public(builder.from_client("S"))
    first, last = builder.fragments(builder.from_client(payload=bytes(200)))
    assert balancer.public(first).verdict == "forwarded"
    balancer.public(last).must_be("too_big_quiet" if builder.version == 4 else "too_narrow", last)


@pytest.mark.parametrize("flags", ["", "DF"])
def test_whether_it_may_be_fragmented_does_not_matter(balancer: Balancer, flags: str) -> None:
    builder = BUILDERS[0]
    packet = sized(builder, MTU + 1, "S")
    packet[IP].flags = flags
    balancer.public(packet).must_be("too_big", answer(builder, packet))
