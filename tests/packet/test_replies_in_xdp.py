"""Send the same replies through XDP and through TC, and require the same verdicts, bytes, counters and flows.

The fuzzer also compares both hooks with the oracle, for logged and spliced connections among others.
"""

from collections.abc import Iterator
from random import Random

import pytest
from scapy.layers.inet import IP, TCP, UDP, in4_pseudoheader
from scapy.layers.inet6 import IPv6, in6_pseudoheader
from scapy.layers.l2 import Dot1AD, Dot1Q, Ether
from scapy.packet import Packet
from scapy.utils import checksum

from gale.dataplane.host.reply_hook import ReplyCard
from tests.packet.balancer import Balancer
from tests.packet.cases import every_builder
from tests.packet.packets import BUILDER, FrameBuilder, builder_id

CARDS = ReplyCard.PUBLIC, ReplyCard.OTHER
TAGS = {"untagged": (), "tagged": (Dot1Q(vlan=7, prio=3),)}


def conversation(
    builder: FrameBuilder, rng: Random, client_tags: tuple, node_tags: tuple
) -> Iterator[tuple[bool, bytes]]:
    """Yield a whole connection with replies of random sizes. Each frame comes with whether it is the client's."""
    yield True, bytes(builder.from_client("S", tags=client_tags))
    yield False, bytes(builder.from_node("SA", tags=node_tags))
    yield True, bytes(builder.from_client("A", seq=1, tags=client_tags))
    sent = 1
    for size in rng.choices((0, 1, 101, 1400), k=6):
        yield False, bytes(builder.from_node("PA", seq=sent, payload=rng.randbytes(size), tags=node_tags))
        sent += size
    yield False, bytes(builder.from_node("FA", seq=sent, tags=node_tags))
    yield True, bytes(builder.from_client("FA", seq=1, ack=sent + 1, tags=client_tags))
    yield False, bytes(builder.from_node("A", seq=sent + 1, ack=2, tags=node_tags))


def established(balancer: Balancer, builder: FrameBuilder = BUILDER, **client: object) -> None:
    assert balancer.public(builder.from_client("S", **client)).verdict == "opened"
    assert balancer.private(builder.from_node("SA")).verdict == "returned"
    assert balancer.public(builder.from_client("A", seq=1, **client)).verdict == "forwarded"


@every_builder
@pytest.mark.parametrize("card", CARDS, ids=lambda card: card.name)
@pytest.mark.parametrize("client_tags", TAGS.values(), ids=TAGS)
@pytest.mark.parametrize("node_tags", TAGS.values(), ids=TAGS)
def test_xdp_does_what_tc_does(balancer: Balancer, builder: FrameBuilder, card, client_tags, node_tags) -> None:
    frames = list(conversation(builder, Random(builder_id(builder)), client_tags, node_tags))
    results = []
    for reply in (balancer.private, lambda frame: balancer.private_in_xdp(frame, card)):
        balancer.reset()
        steps = []
        for is_clients, frame in frames:
            outcome = balancer.public(frame) if is_clients else reply(frame)
            flows = [entry.flags - {"claimed"} for entry in balancer.flows.entries()]  # That flag depends on the time.
            steps.append((outcome, flows, [entry.flags for entry in balancer.returns.entries()]))
        results.append(steps)
    in_tc, in_xdp = results
    for (outcome, *state), (expected, *expected_state) in zip(in_xdp, in_tc, strict=True):
        assert outcome, "XDP has left an ordinary reply to TC"
        assert (outcome.verdict, state) == (expected.verdict, expected_state)
        if client_tags:  # A test run of TC does not show the tag that the kernel keeps beside the frame.
            outcome, expected = untagged(outcome.packet), untagged(expected.packet)
        assert outcome == expected


def untagged(frame: bytes) -> bytes:
    return frame[:12] + frame[16:] if frame[12:14] == b"\x81\x00" else frame


@every_builder
@pytest.mark.parametrize("node_tags", TAGS.values(), ids=TAGS)
def test_a_reply_gets_the_tag_of_its_client(balancer: Balancer, builder: FrameBuilder, node_tags: tuple) -> None:
    tags = (Dot1Q(vlan=9, prio=5),)
    established(balancer, builder, tags=tags)
    outcome = balancer.private_in_xdp(builder.from_node(seq=1, tags=node_tags))
    outcome.must_be("returned", builder.to_client(seq=1, tags=tags))


@pytest.mark.parametrize("tags", [(Dot1AD(vlan=8),), (Dot1Q(vlan=8), Dot1Q(vlan=7)), (Dot1Q(vlan=0),)])
def test_tc_writes_unusual_tags(balancer: Balancer, tags: tuple) -> None:
    established(balancer, tags=tags)
    assert balancer.private_in_xdp(BUILDER.from_node(seq=1)) is None
    assert balancer.private(BUILDER.from_node(seq=1)).verdict == "returned"


def test_a_private_vlan_takes_no_replies_from_other_vlans_of_its_card(balancer: Balancer) -> None:
    established(balancer)
    for tags in ((), (Dot1Q(vlan=21),), (Dot1AD(vlan=20),), (Dot1Q(vlan=20), Dot1Q(vlan=20))):
        assert balancer.private_in_xdp(BUILDER.from_node(seq=1, tags=tags), vlan=20) is None
    assert balancer.private_in_xdp(BUILDER.from_node(seq=1, tags=(Dot1Q(vlan=20, prio=1),)), vlan=20)


def with_partial_checksum(frame: Packet) -> Packet:
    """Return the frame as a sender leaves it for its card, with only the sum of the pseudo header."""
    frame = Ether(bytes(frame))
    segment = frame[TCP] if TCP in frame else frame[UDP]
    if IP in frame:
        pseudo_header = in4_pseudoheader(frame[IP].proto, frame[IP], len(segment))
    else:
        pseudo_header = bytes(in6_pseudoheader(frame[IPv6].nh, frame[IPv6], len(segment)))
    segment.chksum = checksum(pseudo_header) ^ 0xFFFF
    return frame


@every_builder
@pytest.mark.parametrize("size", [0, 333, 1400])
def test_a_checksum_that_was_left_to_the_card_is_left_to_tc(
    balancer: Balancer, builder: FrameBuilder, size: int
) -> None:
    established(balancer, builder)
    reply = builder.from_node(seq=1, payload=b"x" * size)
    assert balancer.private_in_xdp(with_partial_checksum(reply)) is None
    assert balancer.private_in_xdp(reply)


@every_builder
@pytest.mark.parametrize("size", [2, 333, 1400])
def test_a_complete_checksum_that_looks_like_that_by_chance_keeps_its_place_in_the_flow(
    balancer: Balancer, builder: FrameBuilder, size: int
) -> None:
    established(balancer, builder)
    payload = bytes(2) + Random(size).randbytes(size - 2)
    reply = builder.from_node(seq=1, payload=payload)
    complete, wanted = (
        frame.lastlayer().underlayer.chksum for frame in (Ether(bytes(reply)), with_partial_checksum(reply))
    )
    payload = ((complete - wanted) % 0xFFFF).to_bytes(2) + payload[2:]
    reply = builder.from_node(seq=1, payload=payload)
    assert bytes(reply) == bytes(with_partial_checksum(reply))
    balancer.private_in_xdp(reply).must_be("returned", builder.to_client(seq=1, payload=payload))


@every_builder
@pytest.mark.parametrize("card", CARDS, ids=lambda card: card.name)
def test_tc_decides_about_every_packet_that_is_not_forwarded(balancer: Balancer, builder: FrameBuilder, card) -> None:
    established(balancer, builder)
    for fields, verdict in (({"ttl": 1}, "ttl_expired"), ({"dport": 9}, "not_a_reply")):
        frame = builder.from_node(seq=1, **fields)
        assert balancer.private_in_xdp(frame, card) is None
        assert balancer.private(frame).verdict == verdict
