"""Test special frames in mode l4: fragments, VLAN tags, and packets that exceed the MTU."""

from collections.abc import Sequence

import pytest
from scapy.layers.inet import IP
from scapy.layers.l2 import Dot1AD, Dot1Q, Ether
from scapy.packet import Packet

from gale.linux.bpf import jiffies
from tests.packet.balancer import MTU, NUMBERS, Balancer
from tests.packet.cases import every_builder, every_udp
from tests.packet.dsr import on_one_cpu, too_big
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
    packet_of,
)

DATA = bytes(range(120))
FRAGMENTS_LIVE_S = 30
ANSWERS_PER_S = 1000
TRANSPORT = {"tcp": 20, "udp": 8}

TAGS: dict[str, Sequence[Packet]] = {
    "none": (),
    "one": (Dot1Q(vlan=7, prio=3),),
    "one of a provider": (Dot1AD(vlan=8, dei=1),),
    "two": (Dot1Q(vlan=8), Dot1Q(vlan=7)),
    "a provider's and one": (Dot1AD(vlan=8), Dot1Q(vlan=7)),
}

every_tag = pytest.mark.parametrize("tags", TAGS.values(), ids=TAGS.keys())
every_hop = pytest.mark.parametrize("vlan", [0, 9], ids=["to untagged", "to tagged"])


# Fragments


def must_be_forwarded(balancer: Balancer, builder: FrameBuilder, identity: int, sport: int = SPORT) -> None:
    """Send a client's packet in fragments, which must leave with this ID and from this SNAT port."""
    expected = builder.fragments(builder.to_node(sport=sport, payload=DATA), identity=identity)
    for part, output in zip(builder.fragments(builder.from_client(payload=DATA)), expected, strict=True):
        balancer.public(part).must_be("forwarded", output)


def must_be_returned(
    balancer: Balancer, builder: FrameBuilder, identity: int, node: str = NODE_A, port: int = SPORT
) -> None:
    """Send a node's packet in fragments, which must leave with this ID."""
    parts = builder.fragments(builder.from_node(node=node, dport=port, payload=DATA))
    expected = builder.fragments(builder.to_client(dport=port, payload=DATA), identity=identity)
    for part, output in zip(parts, expected, strict=True):
        balancer.private(part).must_be("returned", output)


@every_builder
def test_fragments_follow_their_first(balancer: Balancer, builder: FrameBuilder) -> None:
    """The checksum in the first fragment covers the whole datagram.

    The fragments of two nodes get different IDs, because their client sees a single sender, which is the service.
    """
    balancer.public(builder.from_client("S"))
    balancer.set_slots(NODE_B)
    balancer.public(builder.from_client("S", sport=SPORT + 1))
    must_be_forwarded(balancer, builder, identity=1)
    must_be_returned(balancer, builder, identity=2)
    must_be_returned(balancer, builder, identity=3, node=NODE_B, port=SPORT + 1)


@every_builder
def test_fragments_of_two_clients_get_different_ids(balancer: Balancer, builder: FrameBuilder) -> None:
    """Both clients use the same ID, and the node sees a single sender (RFC 6864). A duplicate keeps its new ID."""
    parts, expected = [], []
    for identity, (client, port) in enumerate(((CLIENT, SPORT), (NEIGHBOUR, SPORT + 1)), start=1):
        balancer.public(builder.from_client("S", client=client, sport=port))
        parts += builder.fragments(builder.from_client(payload=DATA, client=client, sport=port))
        expected += builder.fragments(builder.to_node(payload=DATA, sport=port), identity=identity)
    for index in (0, 2, 1, 3) * 2:  # Both first fragments arrive before the last ones.
        balancer.public(parts[index]).must_be("forwarded", expected[index])


@every_udp
def test_a_first_fragment_opens_a_flow(balancer: Balancer, builder: FrameBuilder) -> None:
    first, last = builder.fragments(builder.from_client(payload=DATA))
    expected = builder.fragments(builder.to_node(payload=DATA), identity=1)
    balancer.public(first).must_be("opened", expected[0])
    balancer.public(last).must_be("forwarded", expected[1])


@every_builder
def test_fragments_of_a_flow_whose_port_is_not_its_clients(balancer: Balancer, builder: FrameBuilder) -> None:
    balancer.public(builder.from_client("S", client=NEIGHBOUR))
    balancer.public(builder.from_client("S"))
    (port,) = (entry.source_port for entry in balancer.flows.entries() if entry.client == builder.address(CLIENT))
    assert port != SPORT
    must_be_forwarded(balancer, builder, identity=1, sport=port)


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
    for seconds, verdict in ((FRAGMENTS_LIVE_S - 10, "forwarded"), (11, "later_fragment")):
        for key, seen in table.entries():
            seen.seen -= seconds * jiffies.per_second()
            table[key] = seen
        assert balancer.public(last).verdict == verdict


@every_builder
def test_a_first_fragment_too_short_for_its_ports(balancer: Balancer, builder: FrameBuilder) -> None:
    first, _ = builder.fragments(builder.from_client("S", payload=DATA), cut=8 if builder.tcp else 0)
    balancer.public(first).must_be("malformed", first)


# VLANs


@every_hop
@every_tag
@every_builder
def test_a_frame_leaves_with_the_tag_of_its_next_hop_and_a_reply_with_those_of_its_client(
    balancer: Balancer, builder: FrameBuilder, tags: tuple[Packet, ...], vlan: int
) -> None:
    balancer.set_node(NUMBERS[NODE_A], NODE_A, vlan=vlan)
    hop = (Dot1Q(vlan=vlan),) if vlan else ()
    balancer.public(builder.from_client("S", tags=tags)).must_be("opened", builder.to_node("S", tags=hop))
    # The kernel keeps the outer tag outside the frame, where a test run does not show it. test_live.py checks it.
    inside = tuple(Dot1Q(vlan=tag.vlan) for tag in tags[1:])
    balancer.private(builder.from_node("SA", tags=hop)).must_be("returned", builder.to_client("SA", tags=inside))
    balancer.public(builder.from_client(tags=tags)).must_be("forwarded", builder.to_node(tags=hop))
    seen = bytes(packet_of(builder.to_client(ttl=64)))
    error = builder.error((ROUTER_MAC, PUBLIC_MAC), (NEIGHBOUR, VIP), seen, tags=tags)
    assert balancer.public(error).packet.startswith(bytes(builder.to_node(tags=hop))[: 14 + 4 * len(hop)])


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


def payload_for(builder: FrameBuilder, size: int) -> bytes:
    """Return the payload that gives an IP packet this size."""
    return bytes(size - HEADER[builder.version] - TRANSPORT[builder.protocol])


@every_tag
@every_builder
def test_a_packet_above_the_mtu_towards_the_node_is_answered(
    balancer: Balancer, builder: FrameBuilder, tags: tuple[Packet, ...]
) -> None:
    balancer.public(builder.from_client("S", tags=tags))
    fits = payload_for(builder, MTU)
    balancer.public(builder.from_client(payload=fits, tags=tags)).must_be("forwarded", builder.to_node(payload=fits))
    packet = builder.from_client(payload=fits + b"x", tags=tags)
    balancer.public(packet).must_be("too_big", too_big(packet_of(packet), MTU, tags))


@every_builder
def test_a_packet_above_the_mtu_opens_no_flow(balancer: Balancer, builder: FrameBuilder) -> None:
    """It does not matter whether the packet may be fragmented."""
    packet = builder.from_client("S", payload=payload_for(builder, MTU + 1))
    balancer.public(packet).must_be("too_big", too_big(packet_of(packet), MTU))
    if builder.version == 4:
        packet[IP].flags = "DF"
        balancer.public(packet).must_be("too_big", too_big(packet_of(packet), MTU))
    assert balancer.flows.entries() == balancer.returns.entries() == []


@every_udp
def test_errors_are_rate_limited(balancer: Balancer, builder: FrameBuilder) -> None:
    """Each CPU sends a limited number per second. The limit is the same code in every mode."""
    packet = builder.from_client(payload=payload_for(builder, MTU + 1))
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
