"""Test how frames leave XDP. XDP_TX and TC send the same frame as a redirect, and TC ignores unmarked frames."""

import struct

import pytest
from scapy.layers.inet import IP, IPOption_NOP
from scapy.packet import Packet

from gale.dataplane.encoding.links import PUBLIC_LINK, VIA_TC
from gale.dataplane.inspection.explain import explain, explainers
from gale.dataplane.listening.local_addresses import mac_number
from gale.linux.bpf.bpf_map import BpfMap
from gale.linux.bpf.test_run import ProgramRun, run_program
from gale.types import PacketQuery
from tests.packet.balancer import LO, SETTINGS, Balancer, mac
from tests.packet.packets import CLIENT, NODE_A, NODE_MACS, PRIVATE_MAC, PUBLIC_MAC, SPORT, VIP, WEB, from_client

XDP_PASS, XDP_TX, TC_ACT_UNSPEC, TC_ACT_REDIRECT = 2, 3, 0xFFFFFFFF, 7


@pytest.fixture(autouse=True)
def flow(balancer: Balancer) -> None:
    balancer.public(from_client("S"))


def handover(balancer: Balancer, frame: bytes) -> ProgramRun:
    return run_program(balancer.program.fds["gale_handover"], frame)


def marked(balancer: Balancer) -> ProgramRun:
    balancer.set_node(1, NODE_A, link=VIA_TC, ifindex=LO)
    return run_program(balancer.program.public_fd, bytes(from_client()))


def test_tc_sends_the_same_frame_as_a_redirect(balancer: Balancer) -> None:
    redirected = balancer.public(from_client())
    passed = marked(balancer)
    assert redirected.verdict == "forwarded"
    assert passed.returned == XDP_PASS
    assert passed.packet[12:] == redirected.packet[12:]
    assert not passed.packet[0] & 1, "the mark must not look like a multicast address"
    sent = handover(balancer, passed.packet)
    assert (sent.returned, sent.packet) == (TC_ACT_REDIRECT, redirected.packet)
    balancer.maps.clear_node(1)
    assert handover(balancer, passed.packet).returned == TC_ACT_REDIRECT, "its node may be removed meanwhile"


@pytest.mark.parametrize("options", [[], [IPOption_NOP()] * 4], ids=["fast path", "full path"])
def test_a_frame_for_the_public_interface_leaves_by_xdp_tx(balancer: Balancer, options: list[Packet]) -> None:
    frame = from_client(options=options)
    redirected = balancer.public(frame).packet
    balancer.set_node(1, NODE_A, link=PUBLIC_LINK)
    sent = run_program(balancer.program.public_fd, bytes(frame))
    assert (sent.returned, sent.packet) == (XDP_TX, redirected)
    assert run_program(balancer.program.public_fd, bytes(from_client("S", sport=SPORT + 1))).returned == XDP_TX


def test_tc_sends_the_same_reply_as_xdp_tx(balancer: Balancer) -> None:
    too_big = from_client() / bytes(1500)
    too_big[IP].flags = "DF"
    reply, uplink = balancer.public(too_big), balancer.program.maps["uplink"]
    assert reply.verdict == "too_big"
    before = uplink[0]
    uplink.update(0, uplink.Leaf(mac=mac_number(reply.packet[6:12])))
    balancer.maps.send_replies_through_tc(True)
    try:
        passed = run_program(balancer.program.public_fd, bytes(too_big))
        sent = handover(balancer, passed.packet)
    finally:
        balancer.maps.send_replies_through_tc(False)
        uplink.update(0, before)
    assert (passed.returned, sent.returned, sent.packet) == (XDP_PASS, TC_ACT_REDIRECT, reply.packet)
    assert handover(balancer, sent.packet).returned == TC_ACT_UNSPEC


def test_frames_are_sent_after_each_write_while_a_hop_moves_between_xdp_and_tc(
    balancer: Balancer, monkeypatch: pytest.MonkeyPatch
) -> None:
    expected, sent, update = balancer.public(from_client()).packet, [], BpfMap.update

    def update_and_send(*arguments) -> None:
        update(*arguments)
        result = run_program(balancer.program.public_fd, bytes(from_client()))
        sent.append((handover(balancer, result.packet) if result.returned == XDP_PASS else result).packet)

    with monkeypatch.context() as patch:
        patch.setattr(BpfMap, "update", update_and_send)
        balancer.set_node(1, NODE_A, link=VIA_TC, ifindex=LO)
        balancer.set_node(1, NODE_A)
    assert set(sent) == {expected}


@pytest.mark.parametrize("index", [7, 1 << 15, 0xFFFFFFFF])
def test_frames_without_the_mark_or_with_an_unknown_index_are_left_alone(balancer: Balancer, index: int) -> None:
    frame = marked(balancer).packet
    for other in (bytes(from_client()), bytes(8) + frame[8:], frame[:8] + struct.pack("=I", index) + frame[12:]):
        result = handover(balancer, other)
        assert (result.returned, result.packet) == (TC_ACT_UNSPEC, other)


@pytest.mark.thorough("compiles")
def test_an_explanation_does_not_show_the_mark(balancer: Balancer) -> None:
    marked(balancer)
    programs = explainers(balancer.program)
    macs = mac(PUBLIC_MAC) + bytes(6)
    explanation = explain(programs, SETTINGS, PacketQuery(CLIENT, SPORT, VIP, WEB), macs)
    assert (explanation.verdict, explanation.headers[0].fields) == (
        "forwarded",
        {"source": PRIVATE_MAC, "destination": NODE_MACS[NODE_A]},
    )
    balancer.set_node(1, NODE_A, link=VIA_TC, ifindex=LO, macs=bytes(12))
    explanation = explain(programs, SETTINGS, PacketQuery(CLIENT, SPORT, VIP, WEB), macs)
    assert [header.name for header in explanation.headers] == ["ipv4", "tcp"]
