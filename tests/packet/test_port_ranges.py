"""Test services with port ranges. Each port is a listener, so there are more listeners than the map has structs."""

from dataclasses import replace

import pytest
from scapy.layers.inet import IP, TCP
from scapy.layers.inet6 import IPv6
from scapy.layers.l2 import Ether

from gale.core.config.endpoints import LISTENERS_MAX
from gale.dataplane.inspection.explain import explain, explainers
from gale.dataplane.listening.directory_map import read
from gale.dataplane.listening.listeners import assign_numbers
from gale.dataplane.settings import DataplaneSettings, Listener
from gale.types import PacketQuery
from tests.packet.dsr import (
    CLIENT6,
    NODE,
    OTHER,
    SETTINGS,
    SLOTS,
    SOURCE6,
    VERSIONS,
    VIP6,
    DsrBalancer,
    from_client,
    ip,
)
from tests.packet.packets import CLIENT, PUBLIC_MAC, SOURCE, VIP

MODES = {"l2": "bridged", "l3": "tunnelled", "l4": "opened"}
FIRST = {"l2": 10_000, "l3": 20_000, "l4": 30_000}
PORTS = 200
RANGES = replace(
    SETTINGS,
    listeners=tuple(
        Listener(mode, address, port, "tcp", port, mode, affinity=True)
        for mode in MODES
        for address in (VIP, VIP6)
        for port in range(FIRST[mode], FIRST[mode] + PORTS)
    ),
)


@pytest.fixture(scope="module")
def loaded_ranged(bpf: None) -> DsrBalancer:
    return DsrBalancer(RANGES)


@pytest.fixture
def ranged(loaded_ranged: DsrBalancer) -> DsrBalancer:
    loaded_ranged.reset()
    return loaded_ranged


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize("mode", MODES)
def test_each_port_is_served_and_none_beside_them(ranged: DsrBalancer, mode: str, version: int) -> None:
    """The node gets each packet on the port to which the client sent it."""
    first = FIRST[mode]
    for port in (first, first + 1, first + PORTS // 2, first + PORTS - 1):
        outcome = ranged.public(from_client(ip(version) / TCP(sport=port, dport=port, flags="S")))
        assert outcome.verdict == MODES[mode]
        assert Ether(outcome.packet)[TCP].dport == port
    for port in (first - 1, first + PORTS):
        assert ranged.public(from_client(ip(version) / TCP(dport=port, flags="S"))).verdict == "no_service"


@pytest.mark.parametrize("version", VERSIONS)
def test_connections_from_one_port_to_two_are_two_flows(ranged: DsrBalancer, version: int) -> None:
    """The media streams of a call may do this. Each reply comes back from the port that the client used."""
    first, kind = FIRST["l4"], {4: IP, 6: IPv6}[version]
    seen = {}
    for port in (first, first + PORTS - 1):
        sent = Ether(ranged.public(from_client(ip(version) / TCP(sport=7, dport=port, flags="S"))).packet)
        seen[port] = (sent[kind].src, sent[TCP].sport, sent[kind].dst, sent[TCP].dport)
    for port, (source, sport, node, dport) in seen.items():
        reply = kind(src=node, dst=source) / TCP(sport=dport, dport=sport, flags="SA")
        before = ranged.counters()["returned"]
        ranged.private(Ether(src=NODE.mac, dst="00:00:00:00:00:00") / reply)
        assert ranged.counters()["returned"] == before + 1, port
    assert len(ranged.maps["flows"].items()) >= 2


@pytest.mark.parametrize(("client", "address"), [(CLIENT, VIP), (CLIENT6, VIP6)])
def test_ports_of_ranges_are_explained(ranged: DsrBalancer, client: str, address: str) -> None:
    """With affinity, a client has the same slot on all ports of all services."""
    ranged.set_owners([(NODE.number, OTHER.number)[number % 2] for number in range(SLOTS)])
    macs = bytes.fromhex(PUBLIC_MAC.replace(":", "")) + bytes(6)
    program, explanations = explainers(ranged.program), []
    for mode in MODES:
        for port in (FIRST[mode], FIRST[mode] + PORTS - 1):
            query = PacketQuery(client, 1 + port, address, port, opening=True)
            explanations.append(explain(program, ranged.settings, query, macs))
            assert (explanations[-1].verdict, explanations[-1].service) == (MODES[mode], mode)
    assert len({(explanation.slot, explanation.node) for explanation in explanations}) == 1


@pytest.mark.thorough("fills the table")
def test_the_largest_number_of_listeners(bpf: None) -> None:
    """The kernel accepts a map of that size, and a restart can take it over."""
    listeners = tuple(Listener("web", VIP, port, "tcp", port) for port in range(1, LISTENERS_MAX + 1))
    most = DsrBalancer(DataplaneSettings("lo", "lo", SOURCE, SOURCE6, listeners, SLOTS, 1 << 10))
    directory = read(most.program.maps["directory"][0])
    assert (directory, len(directory.entries)) == (assign_numbers(listeners, ("web",)), LISTENERS_MAX)
    after = assign_numbers(listeners[1:], ("web",), directory)
    assert after.entries[LISTENERS_MAX] == directory.entries[LISTENERS_MAX]
    sent = from_client(ip(4) / TCP(dport=LISTENERS_MAX, flags="S"))
    assert most.public(sent).verdict == "opened"
