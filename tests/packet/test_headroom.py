"""Test the verdicts on cards that leave little or no room in front of a frame. test_cards.py has the fallback."""

from collections.abc import Callable
from contextlib import closing
from unittest.mock import patch

import pytest
from scapy.layers.inet import IP, TCP
from scapy.layers.inet6 import IPv6
from scapy.layers.l2 import Dot1AD, Dot1Q, Ether
from scapy.packet import Packet

from gale.linux.bpf.compiler import source
from gale.linux.bpf.test_run import run_program
from tests.packet import decap
from tests.packet.dsr import (
    L2,
    L3_4,
    L3_6,
    L4,
    LOW_MTU_NODE,
    NODE,
    TAGGED,
    DsrBalancer,
    Kind,
    Node,
    from_client,
    ip,
    tcp,
)
from tests.packet.headroom import SOUND, in_front_of

pytestmark = pytest.mark.thorough("compiles further programs")

XDP_DROP, XDP_PASS = 1, 2
ETHER = Ether(src="02:00:00:00:02:01", dst="02:00:00:00:02:11")
TAGS = {"untagged": ETHER, "one VLAN": ETHER / Dot1Q(vlan=7), "two VLANs": ETHER / Dot1AD(vlan=8) / Dot1Q(vlan=7)}
TUNNELS = {4: IP(src=decap.BALANCER, dst=decap.NODE), 6: IPv6(src=decap.BALANCER6, dst=decap.NODE6)}
INSIDE = {4: IP(src="198.51.100.7", dst=decap.VIP) / TCP(), 6: IPv6(src="2001:db8:c::7", dst=decap.VIP6) / TCP()}

Send = Callable[[Packet, int], tuple[list[str], int]]


@pytest.fixture
def send(dsr: DsrBalancer) -> Send:
    """Return a function that runs a frame with some headroom, and returns the verdicts and the action."""

    def run(frame: Packet, room: int) -> tuple[list[str], int]:
        before = dsr.counters()
        with closing(in_front_of(dsr.program.public_fd, room)) as squeezer:
            action = run_program(squeezer.fds["squeeze"], bytes(frame)).returned
        return [name for name, count in dsr.counters().items() for _ in range(count - before[name])], action

    return run


@pytest.mark.parametrize("version", [4, 6])
@pytest.mark.parametrize(
    ("method", "node", "size", "verdict"),
    [
        pytest.param(L3_4, NODE, 0, "tunnelled", id="IPv4 tunnel"),
        pytest.param(L3_6, TAGGED, 0, "tunnelled", id="IPv6 tunnel in a VLAN"),
        pytest.param(L2, TAGGED, 0, "bridged", id="l2 adds a tag"),
        pytest.param(L4, TAGGED, 0, "forwarded", id="l4 adds a tag"),
        pytest.param(L2, LOW_MTU_NODE, 1400, "too_big", id="too big"),
    ],
)
def test_a_refused_length_has_its_verdict_only_without_headroom(
    dsr: DsrBalancer, send: Send, method, node: Node, size: int, verdict: str, version: int
) -> None:
    dsr.set_owner(node)
    kind = Kind(method, version, tcp)
    opening, _ = send(from_client(ip(version) / kind.segment(flags="S")), 0)
    assert opening == ["bridged" if size else "no_headroom"]
    packet = kind.packet() / bytes(size)
    if version == 4:
        packet.flags = "DF"
    assert send(from_client(packet), 0) == (["no_headroom"], XDP_DROP)
    assert send(from_client(packet), SOUND)[0] == [verdict]


def test_a_frame_that_is_cut_short_is_no_evidence_against_a_card(dsr: DsrBalancer, send: Send) -> None:
    dsr.set_owner(LOW_MTU_NODE)
    frame = bytes(from_client(Kind(L3_6, 6, tcp).packet() / bytes(1400), Dot1Q(vlan=7)))
    for length in (*range(14, 130, 3), len(frame)):
        (verdict,), _ = send(frame[:length], SOUND)
        assert verdict != "no_headroom"


@pytest.fixture(scope="module")
def nodes(bpf: None) -> tuple[decap.Node, decap.Node]:
    """Provide a node's programs twice. For the second, the start of a frame cannot even move forwards.

    That happens if a driver leaves less than the kernel keeps for itself, which no XDP program can bring about.
    """
    maps = (decap.BALANCER, decap.BALANCER6), (decap.NODE, decap.NODE6), {decap.VIP: 0, decap.VIP6: 0}
    refused = source("node/decap.c").replace(b"bpf_xdp_adjust_head(ctx, ", b"bpf_xdp_adjust_head(ctx, -4096 - ")
    with patch.object(decap, "source", return_value=refused):
        without_headroom = decap.Node(*maps)
    return decap.Node(*maps), without_headroom


@pytest.mark.parametrize("start", TAGS.values(), ids=TAGS.keys())
@pytest.mark.parametrize(("outer", "inner"), [(4, 4), (4, 6), (6, 4)])
def test_a_node_without_headroom_unwraps_the_same_packet(nodes, start: Packet, outer: int, inner: int) -> None:
    sound, without_headroom = nodes
    fills_a_piece = 256 - len(start / INSIDE[inner])
    for size in (0, fills_a_piece - 1, fills_a_piece, fills_a_piece + 1, 1400, 3000):
        frame = bytes(start / TUNNELS[outer] / INSIDE[inner] / bytes(number % 251 for number in range(size)))
        verdict, _, expected = sound.decap(frame)
        assert verdict == "decapsulated"
        assert without_headroom.decap(frame) == ("no_headroom", XDP_PASS, expected)
