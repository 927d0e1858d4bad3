"""Test the explain programs, which run the packet path to say what would happen to a packet, and change nothing."""

import socket
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest
from scapy.layers.inet import ICMP
from scapy.layers.inet6 import ICMPv6TimeExceeded
from scapy.layers.l2 import Ether
from scapy.packet import Packet, Raw

from gale.dataplane.flows.entry_state import flags
from gale.dataplane.settings import MODES
from gale.linux.bpf.headers import verdicts
from gale.linux.bpf.test_run import run_program
from tests.packet.balancer import same
from tests.packet.dsr import (
    BEHIND_A_ROUTER,
    L2,
    L4,
    LOW_MTU_NODE,
    NODE,
    OTHER,
    SETTINGS,
    TARGET_PORT,
    UNKNOWN,
    DsrBalancer,
    Kind,
    Node,
    each_kind,
    fragments,
    from_client,
    ip,
    swap_addresses,
    tcp,
    to_node,
    udp,
)
from tests.packet.moving_slots import MovingSlots
from tests.packet.packets import CLIENT, NEIGHBOUR, PRIVATE_MAC, SOURCE, SPORT, VIP

FOUND_LISTENER, FOUND_SLOT, FOUND_NODE, FOUND_FLOW = 1, 2, 4, 8
NEW, KNOWN = FOUND_LISTENER | FOUND_SLOT | FOUND_NODE, FOUND_LISTENER | FOUND_NODE | FOUND_FLOW
SMALL = (
    "verdicts",
    "service_traffic",
    "member_counters",
    "fragments",
    "flows",
    "returns",
    "strays",
    "outliers",
    "attempts",
)
WRITTEN = *SMALL, "node_traffic"
"""These are the maps that the packet path writes."""
TIME_EXCEEDED = {4: ICMP(type=11), 6: ICMPv6TimeExceeded()}

thorough = pytest.mark.thorough("it compares many frames with the packet path")
in_l4, tcp_in_l4 = each_kind([L4]), each_kind([L4], [tcp])


def explain(
    dsr: DsrBalancer, packet: Packet | bytes, side: str = "public", names: Sequence[str] = WRITTEN
) -> tuple[str, Any, bytes]:
    """Return the verdict, the rest of the explanation, and the packet as it would leave. Check that no map changed."""
    before = written(dsr, names)
    run = run_program(dsr.explainers.fds[f"gale_explain_{side}"], bytes(packet))
    assert written(dsr, names) == before
    explanation = dsr.maps["explanation"][0]
    return verdicts()[explanation.verdict].name, explanation, run.packet


def written(dsr: DsrBalancer, names: Sequence[str]) -> dict[str, object]:
    maps = {name: dsr.maps[name] for name in names}
    return {name: bpf_map.read() if bpf_map.is_array else bpf_map.items() for name, bpf_map in maps.items()}


# Modes l2 and l3


@thorough
@each_kind()
def test_a_packet_of_a_service(dsr: DsrBalancer, kind: Kind) -> None:
    dsr.share_slots(NODE, OTHER)
    method = kind.method
    for sport in range(SPORT, SPORT + 4):
        packet, owner = kind.packet(sport) / b"data", (NODE, OTHER)[kind.slot(sport) % 2]
        verdict, explanation, frame = explain(dsr, from_client(packet))
        same(frame, to_node(method, packet, owner))
        assert (verdict, explanation.found, explanation.mode) == (method.verdict, NEW, MODES[method.mode])
        assert (explanation.slot, explanation.node) == (kind.slot(sport), owner.number)
        assert SETTINGS.services[explanation.service] == method.name
        listener = SETTINGS.listeners[explanation.listener - 1]
        assert (listener.address, listener.port) == (kind.address(VIP), method.dport)
        assert listener.protocol == kind.transport.__name__


@thorough
@each_kind()
def test_the_explanation_matches_what_happens(dsr: DsrBalancer, kind: Kind) -> None:
    """The verdict and the frame equal those of the real packet path, for many kinds of packets and nodes."""
    packet = kind.packet()
    packets = [
        packet,
        *fragments(kind.version, kind.segment() / bytes(64)),
        kind.packet(ttl=1),
        ip(kind.version) / kind.segment(dport=9),
        kind.error(TIME_EXCEEDED[kind.version], kind.reply()),
        kind.error(TIME_EXCEEDED[kind.version], swap_addresses(kind.reply())),
        packet / bytes(1500 - len(packet)),
    ]
    frames = [bytes(from_client(packet)) for packet in packets]
    for node in (NODE, UNKNOWN, BEHIND_A_ROUTER, LOW_MTU_NODE, None):
        dsr.set_owner(node)
        for frame in frames:
            verdict, _, output = explain(dsr, frame, names=SMALL)
            dsr.public(frame).must_be(verdict, output)


@thorough
@pytest.mark.parametrize(
    ("dport", "owner", "expected"),
    [
        (9, NODE, ("no_service", 0, 0)),
        (L2.dport, None, ("no_node", FOUND_LISTENER | FOUND_SLOT, 0)),
        (L2.dport, UNKNOWN, ("no_neighbour", NEW, UNKNOWN.number)),
    ],
)
def test_a_packet_that_is_not_forwarded(dsr: DsrBalancer, dport: int, owner: Node | None, expected: tuple) -> None:
    dsr.set_owner(owner)
    packet = from_client(ip(4) / tcp(L2, dport=dport))
    verdict, explanation, frame = explain(dsr, packet)
    assert (verdict, explanation.found, explanation.node, frame) == (*expected, bytes(packet))


@thorough
def test_a_connection_whose_slot_has_moved(dsr: DsrBalancer) -> None:
    """The result is the same before and after the connection is pinned, and an explanation never pins it."""
    moving = MovingSlots(dsr)
    moving.assign_slots([NODE])
    moving.assign_slots([OTHER])
    packet = ip(4) / tcp(L2)
    for _ in range(2):
        verdict, explanation, frame = explain(dsr, from_client(packet))
        assert (verdict, explanation.node) == ("stayed", NODE.number)
        same(frame, to_node(L2, packet))
        moving.node_for(from_client(packet))
    verdict, explanation, _ = explain(dsr, from_client(ip(4) / tcp(L2, "S")))
    assert (verdict, explanation.node) == ("bridged", OTHER.number)


@thorough
def test_nothing_remains_of_the_previous_explanation(dsr: DsrBalancer) -> None:
    explain(dsr, from_client(ip(4) / tcp(L2)))
    _, explanation, _ = explain(dsr, b"\0" * 14)
    assert bytes(explanation)[4:] == bytes(len(bytes(explanation)) - 4)


@thorough
def test_a_fragment_is_explained_by_its_first(dsr: DsrBalancer) -> None:
    """A later fragment is explained from the entry of a forwarded first fragment. Explaining a first one adds no
    entry."""
    first, last = fragments(4, udp(L2) / Raw(bytes(64)))
    explain(dsr, from_client(first))
    assert explain(dsr, from_client(last))[0] == "later_fragment"
    dsr.public(from_client(first))
    verdict, explanation, _ = explain(dsr, from_client(last))
    assert (verdict, explanation.node) == ("bridged", NODE.number)


# Mode l4


def first(kind: Kind, **fields: Any) -> Packet:
    """Return a packet that opens a flow. `fields` are those of its IP header."""
    return ip(kind.version, **fields) / (tcp(L4, "S", seq=100) if kind.transport is tcp else udp(L4))


def from_node(kind: Kind, **fields: Any) -> Packet:
    """Return a node's reply, as it arrives on the private interface."""
    header = ip(kind.version, src=kind.address(NODE.address), dst=kind.address(SOURCE))
    return Ether(src=NODE.mac, dst=PRIVATE_MAC) / header / kind.segment(sport=TARGET_PORT, dport=SPORT, **fields)


def translated(kind: Kind, packet: Packet) -> Packet:
    """Return the client's packet with the addresses and ports that the node sees."""
    segment = packet.payload.copy()
    segment.dport = TARGET_PORT
    header = ip(kind.version, src=kind.address(SOURCE), dst=kind.address(NODE.address), ttl=63)
    return Ether(src=PRIVATE_MAC, dst=NODE.mac) / header / segment


@in_l4
def test_a_flow_before_and_after_it_is_opened(dsr: DsrBalancer, kind: Kind) -> None:
    verdict, explanation, frame = explain(dsr, from_client(first(kind)))
    assert (verdict, explanation.found, explanation.mode) == ("opened", NEW, MODES["l4"])
    assert (explanation.node, socket.ntohs(explanation.source_port)) == (NODE.number, SPORT)
    same(frame, translated(kind, first(kind)))
    dsr.public(from_client(first(kind))).must_be(verdict, frame)

    dsr.set_owner(OTHER)  # The slot's owner does not matter for an existing flow.
    verdict, explanation, frame = explain(dsr, from_client(kind.packet()))
    assert (verdict, explanation.found) == ("forwarded", KNOWN)
    assert (explanation.node, socket.ntohs(explanation.source_port)) == (NODE.number, SPORT)
    assert explanation.flags & (flags()["used"] | flags()["established"]) == flags()["used"]
    same(frame, translated(kind, kind.packet()))

    verdict, explanation, frame = explain(dsr, from_node(kind), "private")
    assert (verdict, explanation.found, explanation.node) == ("returned", KNOWN, NODE.number)
    reply = Ether(frame).payload
    assert (reply.src, reply.dst, reply.sport, reply.dport) == (
        kind.address(VIP),
        kind.address(CLIENT),
        L4.dport,
        SPORT,
    )


@tcp_in_l4
def test_the_snat_port_that_a_flow_would_get(dsr: DsrBalancer, kind: Kind) -> None:
    """Another client has the port. The port in the explanation is free, though a real packet may get another by
    chance."""
    dsr.public(from_client(first(kind)))
    verdict, explanation, frame = explain(dsr, from_client(first(kind, src=kind.address(NEIGHBOUR))))
    assert verdict == "opened"
    assert Ether(frame).sport == socket.ntohs(explanation.source_port) != SPORT


@tcp_in_l4
def test_an_established_flow(dsr: DsrBalancer, kind: Kind) -> None:
    dsr.public(from_client(first(kind)))
    dsr.private(from_node(kind, flags="SA", seq=300, ack=101))
    ack = from_client(ip(kind.version) / kind.segment(seq=101, ack=301))
    dsr.public(ack)
    assert explain(dsr, ack)[1].flags & flags()["established"]


@tcp_in_l4
def test_packets_without_a_flow(dsr: DsrBalancer, kind: Kind) -> None:
    request, reply = from_client(kind.packet()), from_node(kind)
    verdict, explanation, frame = explain(dsr, request)
    assert (verdict, explanation.found, frame) == ("no_flow", FOUND_LISTENER, bytes(request))
    verdict, explanation, frame = explain(dsr, reply, "private")
    assert (verdict, explanation.found, frame) == ("not_a_reply", 0, bytes(reply))


@tcp_in_l4
def test_errors_and_packets_that_cannot_be_forwarded_name_their_flow_and_node(dsr: DsrBalancer, kind: Kind) -> None:
    def must_be_known(packet: Packet, expected: str) -> None:
        verdict, explanation, _ = explain(dsr, from_client(packet))
        assert (verdict, explanation.found, explanation.node) == (expected, KNOWN, NODE.number)

    dsr.public(from_client(first(kind)))
    must_be_known(kind.error(TIME_EXCEEDED[kind.version], kind.reply()), "error_forwarded")
    for like, expected in ((UNKNOWN, "no_neighbour"), (LOW_MTU_NODE, "too_big")):
        dsr.set_node(replace(NODE, hop4=like.hop4, hop6=like.hop6))
        must_be_known(kind.packet() / bytes(1500 - len(kind.packet())), expected)
    dsr.clear_node(NODE)
    must_be_known(kind.packet(), "node_gone")
