"""Test that the oracle rejects wrong results.

The fuzzer shows that it accepts the right ones: it must agree with the programs, whose frames test_verdicts.py,
test_dsr.py and their neighbours compare with those that scapy builds from scratch.
"""

import pytest
from scapy.layers.inet import TCP
from scapy.packet import Packet

from tests.packet.oracle import Hop, Listener, Model, Node, World, packed, slot
from tests.packet.oracle.checksum import updated_checksum, updated_udp_checksum
from tests.packet.oracle.flows import Segment, Span
from tests.packet.packets import (
    BUILDER,
    CLIENT,
    NEIGHBOUR,
    NODE_A,
    SECOND_VIP,
    SIX,
    SOURCE,
    VIP,
    WEB,
    WEB_ON_NODES,
    FrameBuilder,
    packet_of,
)

CHOSEN = 50000
"""This is the SNAT port that the programs are taken to have chosen. The model adopts it."""


def at(moment_s: float) -> Span:
    return Span(moment_s, moment_s)


@pytest.fixture
def model() -> Model:
    """Provide a model with one node, a service of mode l4 at VIP, and one of mode l3 at SECOND_VIP."""
    listeners = [
        Listener(mode, packed(address), WEB, protocol, mode, WEB_ON_NODES, 4)
        for mode, vip in (("l4", VIP), ("l3", SECOND_VIP))
        for address in (vip, SIX[vip])
        for protocol in (6, 17)
    ]
    hop = Hop(bytes(BUILDER.to_node())[:12], 0)
    node = Node(packed(NODE_A), packed(SIX[NODE_A]), hop, hop)
    own_macs = (frozenset({bytes(frame)[:6]}) for frame in (BUILDER.from_client(), BUILDER.from_node()))
    return Model(World(listeners, packed(SOURCE), packed(SIX[SOURCE]), *own_macs, {1: node}, {"l3": [1], "l4": [1]}))


def complaint(model: Model, frame: Packet, verdict: str, output: Packet | bytes, moment_s: float = 0) -> str:
    """Return what the model has to say against this verdict and output for a client's frame."""
    return model.public(bytes(frame), (verdict, bytes(output)), at(moment_s))


def flipped(frame: Packet, offset: int) -> bytes:
    data = bytearray(bytes(frame))
    data[offset] ^= 1
    return bytes(data)


def opened(model: Model, builder: FrameBuilder = BUILDER) -> None:
    assert not complaint(model, builder.from_client("S"), "opened", builder.to_node("S", sport=CHOSEN))


@pytest.mark.parametrize(("version", "kind"), [(4, (3, 4)), (6, (2, 0))])
def test_errors_for_oversized_packets(model: Model, version: int, kind: tuple[int, int]) -> None:
    builder = FrameBuilder(version, "udp")
    frame = builder.from_client(to=SECOND_VIP, payload=bytes(1500))

    def error(mtu: int) -> Packet:
        reply = builder.error((frame.dst, frame.src), (SECOND_VIP, CLIENT), bytes(packet_of(frame))[:128], kind, mtu)
        packet_of(reply).fl = 0
        return reply

    assert not complaint(model, frame, "too_big", error(1480))
    assert not complaint(model, frame, "too_big_quiet", frame)
    for offset in (*range(12), 30, -1):
        assert complaint(model, frame, "too_big", flipped(error(1480), offset)), f"byte {offset}"
    assert complaint(model, frame, "too_big", error(1500))


def test_every_byte_counts(model: Model) -> None:
    builder = FrameBuilder(6, "udp")
    opened(model, builder)
    frame, expected = builder.from_client(payload=b"hello"), builder.to_node(sport=CHOSEN, payload=b"hello")
    assert not complaint(model, frame, "forwarded", expected)
    for offset in range(len(expected)):
        assert complaint(model, frame, "forwarded", flipped(expected, offset)), f"byte {offset}"


def test_no_two_flows_share_a_port(model: Model) -> None:
    opened(model)
    other = BUILDER.from_client("S", client=NEIGHBOUR, sport=1)
    assert "another flow" in complaint(model, other, "opened", BUILDER.to_node("S", sport=CHOSEN))


def test_a_flow_that_has_ended_may_be_gone(model: Model) -> None:
    opened(model)
    reset = BUILDER.from_client("R")
    assert not complaint(model, reset, "forwarded", BUILDER.to_node("R", sport=CHOSEN))
    assert complaint(model, reset, "no_flow", reset, 0.1)
    assert not complaint(model, reset, "no_flow", reset, 1.0)


@pytest.mark.parametrize(("flags", "may_be_gone"), [("SA", True), ("A", False)])
def test_a_node_that_accepts_again_keeps_no_flow_that_has_ended(model: Model, flags: str, may_be_gone: bool) -> None:
    opened(model)
    (flow,) = model.flows.by_key.values()
    flow.client_fin = True
    flow.track(Segment(int(TCP(flags="FA").flags), 1, 2, 1), False, at(0.0))
    flow.track(Segment(int(TCP(flags=flags).flags), 1, 2, 0), False, at(0.4))
    assert model.flows.may_have_expired(flow, at(0.6)) is may_be_gone


@pytest.mark.parametrize(("checksum", "change", "expected"), [(0, 0, 0), (0xFFFF, 0, 0), (1, 1, 0), (0, 1, 0xFFFE)])
def test_the_two_zeroes(checksum: int, change: int, expected: int) -> None:
    assert updated_checksum(checksum, change) == expected
    assert updated_udp_checksum(checksum, change) == (0 if not checksum else expected or 0xFFFF)


def test_slots_of_known_flows() -> None:
    """These must be the same on every load balancer and in every version. A change would move every connection."""
    assert slot("198.51.100.7", 40000, "192.0.2.80", 80, 16384) == 11781
    assert slot("2001:db8:c::7", 40000, "2001:db8::1", 80, 16384, 17) == 15493
