"""Test the explain programs, which run the packet path to say what would happen to a packet, and change nothing."""

from collections.abc import Callable, Sequence
from typing import Any

import pytest
from scapy.layers.inet import ICMP
from scapy.layers.inet6 import ICMPv6TimeExceeded
from scapy.packet import Packet, Raw

from gale.dataplane.settings import MODES
from gale.linux.bpf.headers import verdicts
from gale.linux.bpf.test_run import run_program
from tests.packet.dsr import (
    BEHIND_A_ROUTER,
    CLIENT6,
    L2,
    LOW_MTU_NODE,
    METHODS,
    NODE,
    OTHER,
    SETTINGS,
    SLOTS,
    UNKNOWN,
    VERSIONS,
    VIP6,
    DsrBalancer,
    Method,
    fragments,
    from_client,
    ip,
    swap_addresses,
    tcp,
    to_node,
    udp,
)
from tests.packet.moving_slots import MovingSlots
from tests.packet.oracle import slot
from tests.packet.packets import CLIENT, SPORT, VIP, difference

pytestmark = pytest.mark.thorough("it compares many frames with the packet path")

FOUND_LISTENER, FOUND_SLOT, FOUND_NODE, FOUND_FLOW = 1, 2, 4, 8
WRITTEN = ("verdicts", "service_traffic", "node_traffic", "member_counters", "fragments", "flows", "returns", "strays")
"""These are the maps that the packet path writes."""
SMALL = tuple(name for name in WRITTEN if name != "node_traffic")

Transport = Callable[..., Packet]

every_method = pytest.mark.parametrize("method", METHODS, ids=lambda method: method.name)
every_version = pytest.mark.parametrize("version", VERSIONS)
every_protocol = pytest.mark.parametrize("transport", [tcp, udp], ids=["tcp", "udp"])


def explain(dsr: DsrBalancer, packet: Packet | bytes, names: Sequence[str] = WRITTEN) -> tuple[str, Any, bytes]:
    """Return the verdict, the rest of the explanation, and the packet as it would leave. Check that no map changed."""
    before = written(dsr, names)
    run = run_program(dsr.explainers.fds["gale_explain_public"], bytes(packet))
    assert written(dsr, names) == before
    explanation = dsr.maps["explanation"][0]
    return verdicts()[explanation.verdict].name, explanation, run.packet


def written(dsr: DsrBalancer, names: Sequence[str]) -> dict[str, object]:
    maps = {name: dsr.maps[name] for name in names}
    return {name: bpf_map.read() if bpf_map.is_array else bpf_map.items() for name, bpf_map in maps.items()}


@every_protocol
@every_version
@every_method
def test_a_packet_of_a_service(dsr: DsrBalancer, method: Method, version: int, transport: Transport) -> None:
    nodes = (NODE, OTHER)
    dsr.set_owners([nodes[number % 2].number for number in range(SLOTS)])
    for sport in range(SPORT, SPORT + 4):
        packet = ip(version) / transport(method, sport=sport) / b"data"
        verdict, explanation, frame = explain(dsr, from_client(packet))
        client, address = {4: (CLIENT, VIP), 6: (CLIENT6, VIP6)}[version]
        number = slot(client, sport, address, method.dport, SLOTS, {tcp: 6, udp: 17}[transport])
        assert verdict == method.verdict
        assert not (text := difference(frame, bytes(to_node(method, packet, nodes[number % 2])))), text
        assert explanation.found == FOUND_LISTENER | FOUND_SLOT | FOUND_NODE
        assert (explanation.slot, explanation.node, explanation.mode) == (
            number,
            nodes[number % 2].number,
            MODES[method.mode],
        )
        assert SETTINGS.services[explanation.service] == method.name
        listener = SETTINGS.listeners[explanation.listener - 1]
        assert (listener.address, listener.port) == (address, method.dport)
        assert {tcp: "tcp", udp: "udp"}[transport] == listener.protocol


def test_a_connection_whose_slot_has_moved(dsr: DsrBalancer) -> None:
    """The result is the same before and after the connection is pinned, and an explanation never pins it."""
    moving = MovingSlots(dsr)
    moving.assign_slots([NODE])
    moving.assign_slots([OTHER])
    packet = ip(4) / tcp(L2)
    for _ in range(2):
        verdict, explanation, frame = explain(dsr, from_client(packet))
        assert (verdict, explanation.node) == ("stayed", NODE.number)
        assert not (text := difference(frame, bytes(to_node(L2, packet)))), text
        moving.node_for(from_client(packet))
    verdict, explanation, _ = explain(dsr, from_client(ip(4) / tcp(L2, "S")))
    assert (verdict, explanation.node) == ("bridged", OTHER.number)


@every_protocol
@every_version
@every_method
def test_the_explanation_matches_what_happens(
    dsr: DsrBalancer, method: Method, version: int, transport: Transport
) -> None:
    """The verdict and the frame equal those of the real packet path, for many kinds of packets and nodes."""
    packet = ip(version) / transport(method)
    first, last = fragments(version, transport(method) / Raw(bytes(64)))
    source = {4: "203.0.113.1", 6: "2001:db8:9::1"}[version]
    kind = {4: ICMP(type=11), 6: ICMPv6TimeExceeded()}[version]
    quoted = swap_addresses(ip(version)) / transport(method, sport=method.dport, dport=SPORT)
    frames = [
        packet,
        first,
        last,
        ip(version, ttl=1) / transport(method),
        ip(version) / transport(method, dport=9),
        ip(version, src=source) / kind / Raw(bytes(quoted)),
        ip(version, src=source) / kind / Raw(bytes(swap_addresses(quoted))),
        packet / bytes(1500 - len(packet)),
    ]
    frames = [bytes(from_client(frame)) for frame in frames]
    for node in (NODE, UNKNOWN, BEHIND_A_ROUTER, LOW_MTU_NODE, None):
        dsr.set_owner(node)
        for frame in frames:
            verdict, _, output = explain(dsr, frame, SMALL)
            dsr.public(frame).must_be(verdict, output)


def test_no_service(dsr: DsrBalancer) -> None:
    packet = from_client(ip(4) / tcp(L2, dport=9))
    verdict, explanation, frame = explain(dsr, packet)
    assert (verdict, explanation.found, frame) == ("no_service", 0, bytes(packet))


def test_no_node(dsr: DsrBalancer) -> None:
    dsr.set_owner(None)
    verdict, explanation, _ = explain(dsr, from_client(ip(4) / tcp(L2)))
    assert (verdict, explanation.found, explanation.node) == ("no_node", FOUND_LISTENER | FOUND_SLOT, 0)


def test_a_node_that_cannot_be_reached_is_named(dsr: DsrBalancer) -> None:
    dsr.set_owner(UNKNOWN)
    verdict, explanation, _ = explain(dsr, from_client(ip(4) / tcp(L2)))
    assert (verdict, explanation.node) == ("no_neighbour", UNKNOWN.number)


def test_nothing_remains_of_the_previous_explanation(dsr: DsrBalancer) -> None:
    explain(dsr, from_client(ip(4) / tcp(L2)))
    _, explanation, _ = explain(dsr, b"\0" * 14)
    assert bytes(explanation)[4:] == bytes(len(bytes(explanation)) - 4)


def test_a_fragment_is_explained_by_its_first(dsr: DsrBalancer) -> None:
    """A later fragment is explained from the entry of a forwarded first fragment. Explaining a first one adds no
    entry."""
    first, last = fragments(4, udp(L2) / Raw(bytes(64)))
    explain(dsr, from_client(first))
    assert explain(dsr, from_client(last))[0] == "later_fragment"
    dsr.public(from_client(first))
    verdict, explanation, _ = explain(dsr, from_client(last))
    assert (verdict, explanation.node) == ("bridged", NODE.number)
