"""Test the explain programs in mode l4: for existing and new flows, in both directions, and without side effects."""

import socket
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
from scapy.layers.inet import ICMP, IP, TCP
from scapy.layers.inet6 import ICMPv6TimeExceeded, IPv6
from scapy.layers.l2 import Ether
from scapy.packet import Packet, Raw

from gale.dataplane.flows.entry_state import flags
from gale.dataplane.settings import MODES
from gale.linux.bpf.headers import verdicts
from gale.linux.bpf.test_run import run_program
from tests.packet.dsr import (
    CLIENT6,
    L4,
    LOW_MTU_NODE,
    NODE,
    OTHER,
    SOURCE6,
    TARGET_PORT,
    UNKNOWN,
    VERSIONS,
    VIP6,
    DsrBalancer,
    from_client,
    ip,
    tcp,
    udp,
)
from tests.packet.packets import CLIENT, PRIVATE_MAC, SOURCE, SPORT, VIP, difference

FOUND_LISTENER, FOUND_SLOT, FOUND_NODE, FOUND_FLOW = 1, 2, 4, 8
WRITTEN = (
    "verdicts",
    "service_traffic",
    "node_traffic",
    "member_counters",
    "fragments",
    "flows",
    "returns",
    "outliers",
    "attempts",
)

Transport = Callable[..., Packet]

every_version = pytest.mark.parametrize("version", VERSIONS)
every_protocol = pytest.mark.parametrize("transport", [tcp, udp], ids=["tcp", "udp"])


def explain(dsr: DsrBalancer, packet: Packet, side: str = "public") -> tuple[str, Any, bytes]:
    """Return the verdict, the rest of the explanation, and the packet as it would leave. Check that no map changed."""
    before = {name: dsr.maps[name].items() for name in WRITTEN}
    run = run_program(dsr.explainers.fds[f"gale_explain_{side}"], bytes(packet))
    assert {name: dsr.maps[name].items() for name in WRITTEN} == before
    explanation = dsr.maps["explanation"][0]
    return verdicts()[explanation.verdict].name, explanation, run.packet


def first(version: int, transport: Transport) -> Packet:
    """Return a packet that opens a flow."""
    return ip(version) / (tcp(L4, "S", seq=100) if transport is tcp else udp(L4))


def from_node(version: int, transport: Transport, sport: int = SPORT, **fields: Any) -> Packet:
    """Return a node's reply, as it arrives on the private interface."""
    own, node = {4: (SOURCE, NODE.address), 6: (SOURCE6, NODE.address6)}[version]
    packet = ip(version, src=node, dst=own) / transport(L4, sport=TARGET_PORT, dport=sport, **fields)
    return Ether(src=NODE.mac, dst=PRIVATE_MAC) / packet


def to_the_node(version: int, packet: Packet, sport: int = SPORT) -> Packet:
    """Return the client's packet with the addresses and ports that the node sees."""
    own, node = {4: (SOURCE, NODE.address), 6: (SOURCE6, NODE.address6)}[version]
    packet = packet.copy()
    packet.src, packet.dst, packet.payload.sport, packet.payload.dport = own, node, sport, TARGET_PORT
    if version == 4:
        packet.ttl -= 1
    else:
        packet.hlim -= 1
    return Ether(src=PRIVATE_MAC, dst=NODE.mac) / packet


@every_protocol
@every_version
def test_a_flow_that_would_be_opened(dsr: DsrBalancer, version: int, transport: Transport) -> None:
    packet = first(version, transport)
    verdict, explanation, frame = explain(dsr, from_client(packet))
    assert verdict == "opened"
    assert explanation.found == FOUND_LISTENER | FOUND_SLOT | FOUND_NODE
    assert (explanation.node, explanation.mode, socket.ntohs(explanation.source_port)) == (
        NODE.number,
        MODES["l4"],
        SPORT,
    )
    assert not (text := difference(frame, bytes(to_the_node(version, packet)))), text
    dsr.public(from_client(packet)).must_be(verdict, frame)


@every_version
def test_the_snat_port_that_a_flow_would_get(dsr: DsrBalancer, version: int) -> None:
    """Another client has the port. The port in the explanation is free, though a real packet may get another by
    chance."""
    dsr.public(from_client(first(version, tcp)))
    other = ip(version, src={4: "198.51.100.8", 6: "2001:db8:c::8"}[version]) / tcp(L4, "S")
    verdict, explanation, frame = explain(dsr, from_client(other))
    assert verdict == "opened"
    port = socket.ntohs(explanation.source_port)
    assert port != SPORT
    assert Ether(frame)[TCP].sport == port


@every_protocol
@every_version
def test_an_existing_flow(dsr: DsrBalancer, version: int, transport: Transport) -> None:
    dsr.public(from_client(first(version, transport)))
    dsr.set_owner(OTHER)  # The slot's owner does not matter for an existing flow.
    packet = ip(version) / transport(L4)
    verdict, explanation, frame = explain(dsr, from_client(packet))
    assert verdict == "forwarded"
    assert explanation.found == FOUND_LISTENER | FOUND_NODE | FOUND_FLOW
    assert (explanation.node, socket.ntohs(explanation.source_port)) == (NODE.number, SPORT)
    assert explanation.flags & flags()["used"]
    assert not explanation.flags & flags()["established"]
    assert not (text := difference(frame, bytes(to_the_node(version, packet)))), text


@every_version
def test_an_established_flow(dsr: DsrBalancer, version: int) -> None:
    dsr.public(from_client(first(version, tcp)))
    dsr.private(from_node(version, tcp, flags="SA", seq=300, ack=101))
    dsr.public(from_client(ip(version) / tcp(L4, "A", seq=101, ack=301)))
    _, explanation, _ = explain(dsr, from_client(ip(version) / tcp(L4, "A", seq=101, ack=301)))
    assert explanation.flags & flags()["established"]


@every_version
def test_no_flow(dsr: DsrBalancer, version: int) -> None:
    packet = from_client(ip(version) / tcp(L4))
    verdict, explanation, frame = explain(dsr, packet)
    assert (verdict, explanation.found, frame) == ("no_flow", FOUND_LISTENER, bytes(packet))


@every_version
def test_a_flow_whose_node_has_gone(dsr: DsrBalancer, version: int) -> None:
    dsr.public(from_client(first(version, tcp)))
    dsr.clear_node(NODE)
    verdict, explanation, _ = explain(dsr, from_client(ip(version) / tcp(L4)))
    assert (verdict, explanation.found, explanation.node) == (
        "node_gone",
        FOUND_LISTENER | FOUND_NODE | FOUND_FLOW,
        NODE.number,
    )


@every_version
def test_a_flow_whose_packet_cannot_be_forwarded(dsr: DsrBalancer, version: int) -> None:
    """The explanation still names the flow and its node."""
    dsr.public(from_client(first(version, tcp)))
    for like, expected in ((UNKNOWN, "no_neighbour"), (LOW_MTU_NODE, "too_big")):
        dsr.set_node(replace(NODE, hop4=like.hop4, hop6=like.hop6))
        packet = ip(version) / tcp(L4)
        verdict, explanation, _ = explain(dsr, from_client(packet / bytes(1500 - len(packet))))
        assert (verdict, explanation.found & FOUND_FLOW, explanation.node) == (expected, FOUND_FLOW, NODE.number)


@every_protocol
@every_version
def test_a_reply(dsr: DsrBalancer, version: int, transport: Transport) -> None:
    dsr.public(from_client(first(version, transport)))
    reply = from_node(version, transport)
    verdict, explanation, frame = explain(dsr, reply, "private")
    assert verdict == "returned"
    assert explanation.found == FOUND_LISTENER | FOUND_NODE | FOUND_FLOW
    assert explanation.node == NODE.number
    output = Ether(frame)
    layer, service, client = {4: (IP, VIP, CLIENT), 6: (IPv6, VIP6, CLIENT6)}[version]
    assert (output[layer].src, output[layer].dst) == (service, client)
    assert (output[layer].payload.sport, output[layer].payload.dport) == (L4.dport, SPORT)


@every_version
def test_a_reply_without_a_flow(dsr: DsrBalancer, version: int) -> None:
    reply = from_node(version, tcp)
    verdict, explanation, frame = explain(dsr, reply, "private")
    assert (verdict, explanation.found, frame) == ("not_a_reply", 0, bytes(reply))


@every_version
def test_an_error_about_a_flow(dsr: DsrBalancer, version: int) -> None:
    dsr.public(from_client(first(version, tcp)))
    source, service, client = {4: ("203.0.113.1", VIP, CLIENT), 6: ("2001:db8:9::1", VIP6, CLIENT6)}[version]
    quoted = ip(version, src=service, dst=client) / tcp(L4, sport=L4.dport, dport=SPORT)
    kind = {4: ICMP(type=11), 6: ICMPv6TimeExceeded()}[version]
    verdict, explanation, _ = explain(dsr, from_client(ip(version, src=source) / kind / Raw(bytes(quoted))))
    assert (verdict, explanation.found) == ("error_forwarded", FOUND_LISTENER | FOUND_NODE | FOUND_FLOW)
