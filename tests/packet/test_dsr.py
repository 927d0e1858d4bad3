"""Test modes l2 and l3 by comparing whole frames, for every forwarding method, IP version and protocol."""

from collections.abc import Callable
from dataclasses import replace

import pytest
from scapy.layers.inet import ICMP
from scapy.layers.inet6 import ICMPv6EchoRequest, IPv6ExtHdrHopByHop, IPv6ExtHdrRouting
from scapy.packet import Packet, Padding, Raw

from tests.packet.dsr import (
    BEHIND_A_ROUTER,
    CLIENT6,
    L2,
    L3_4,
    L3_6,
    METHODS,
    NODE,
    ONLY_4,
    ONLY_BY_6,
    OTHER,
    SETTINGS,
    SLOTS,
    UNKNOWN,
    UNPLUGGED,
    VERSIONS,
    VIP6,
    DsrBalancer,
    Method,
    Node,
    fragments,
    from_client,
    ip,
    tcp,
    to_node,
    udp,
    with_options,
)
from tests.packet.oracle import slot
from tests.packet.packets import CLIENT, NOT_A_VIP, SPORT, VIP

Transport = Callable[..., Packet]

every_method = pytest.mark.parametrize("method", METHODS, ids=lambda method: method.name)
every_tunnel = pytest.mark.parametrize("method", [L3_4, L3_6], ids=lambda method: method.name)
every_version = pytest.mark.parametrize("version", VERSIONS)
every_protocol = pytest.mark.parametrize("transport", [tcp, udp], ids=["tcp", "udp"])


@every_protocol
@every_version
@every_method
class TestEveryCell:
    """These tests run for every combination of forwarding method, IP version and protocol."""

    def test_a_packet(self, dsr: DsrBalancer, method: Method, version: int, transport: Transport) -> None:
        packet = ip(version) / transport(method) / b"data"
        dsr.public(from_client(packet)).must_be(method.verdict, to_node(method, packet))

    def test_options(self, dsr: DsrBalancer, method: Method, version: int, transport: Transport) -> None:
        packet = with_options(version) / transport(method) / b"x"
        dsr.public(from_client(packet)).must_be(method.verdict, to_node(method, packet))

    def test_fragments_follow_their_first(
        self, dsr: DsrBalancer, method: Method, version: int, transport: Transport
    ) -> None:
        dsr.set_owners([(NODE, OTHER)[number % 2].number for number in range(SLOTS)])
        for sport in range(SPORT, SPORT + 4):
            first, last = fragments(version, transport(method, sport=sport) / Raw(bytes(64)))
            owner = owner_of(version, method, sport, first)
            dsr.public(from_client(first)).must_be(method.verdict, to_node(method, first, owner, sport=sport))
            dsr.public(from_client(last)).must_be(method.verdict, to_node(method, last, owner, sport=sport))

    def test_a_fragment_without_its_first(
        self, dsr: DsrBalancer, method: Method, version: int, transport: Transport
    ) -> None:
        _, last = fragments(version, transport(method) / Raw(bytes(64)))
        dsr.public(from_client(last)).must_be("later_fragment", from_client(last))

    def test_ttl(self, dsr: DsrBalancer, method: Method, version: int, transport: Transport) -> None:
        """A TTL of 1 is enough, because the service's address is the packet's final destination."""
        packet = from_client(ip(version, ttl=0) / transport(method))
        dsr.public(packet).must_be("ttl_expired", packet)
        for hops in (1, 2, 255):
            packet = ip(version, ttl=hops) / transport(method)
            dsr.public(from_client(packet)).must_be(method.verdict, to_node(method, packet))

    def test_no_node(self, dsr: DsrBalancer, method: Method, version: int, transport: Transport) -> None:
        packet = from_client(ip(version) / transport(method))
        dsr.set_owner(None)
        dsr.public(packet).must_be("no_node", packet)
        dsr.set_owner(NODE)
        dsr.clear_node(NODE)
        dsr.public(packet).must_be("no_node", packet)

    def test_no_neighbour(self, dsr: DsrBalancer, method: Method, version: int, transport: Transport) -> None:
        packet = from_client(ip(version) / transport(method))
        for node in (UNKNOWN, UNPLUGGED):
            dsr.set_owner(node)
            dsr.public(packet).must_be("no_neighbour", packet)

    def test_packets_for_no_service_are_passed(
        self, dsr: DsrBalancer, method: Method, version: int, transport: Transport
    ) -> None:
        elsewhere = {4: NOT_A_VIP, 6: CLIENT6}[version]
        for packet in (
            ip(version, dst=elsewhere) / transport(method),
            ip(version) / transport(method, dport=method.dport + 1),
        ):
            dsr.public(from_client(packet)).must_be("no_service", from_client(packet))

    def test_traffic_is_counted(self, dsr: DsrBalancer, method: Method, version: int, transport: Transport) -> None:
        packet = ip(version) / transport(method) / bytes(100)
        before = dsr.traffic(method), dsr.node_traffic(NODE)
        dsr.public(from_client(packet) / Padding(bytes(10)))
        for old, new in zip(before, (dsr.traffic(method), dsr.node_traffic(NODE)), strict=True):
            grown = {name: value - old.get(name, 0) for name, value in new.items() if value != old.get(name, 0)}
            assert grown == {"in_packets": 1, "in_bytes": len(packet)}


def owner_of(version: int, method: Method, sport: int, packet: Packet) -> Node:
    """Return the packet's node according to the oracle's hash, if NODE and OTHER own the slots in turn."""
    client, address = {4: (CLIENT, VIP), 6: (CLIENT6, VIP6)}[version]
    udp_inside = packet.proto == 17 if version == 4 else packet.lastlayer().underlayer.nh == 17
    number = slot(client, sport, address, method.dport, SLOTS, 17 if udp_inside else 6)
    return (NODE, OTHER)[number % 2]


@every_version
@every_method
def test_a_syn_counts_as_a_flow(dsr: DsrBalancer, method: Method, version: int) -> None:
    before = dsr.traffic(method).get("flows", 0)
    for flags in ("S", "A", "SA", "FA", "SEC"):
        dsr.public(from_client(ip(version) / tcp(method, flags)))
    assert dsr.traffic(method)["flows"] - before == 2


@every_version
@every_tunnel
def test_what_was_not_sent_is_not_counted(dsr: DsrBalancer, method: Method, version: int) -> None:
    dsr.set_owner(UNKNOWN)
    before = dsr.traffic(method)
    dsr.public(from_client(ip(version) / tcp(method)))
    assert dsr.traffic(method) == before


@every_version
def test_l2_reaches_only_nodes_on_the_link(dsr: DsrBalancer, version: int) -> None:
    packet = ip(version) / tcp(L2)
    dsr.set_owner(BEHIND_A_ROUTER)
    dsr.public(from_client(packet)).must_be("not_on_link", from_client(packet))


@every_version
@every_tunnel
def test_a_tunnel_reaches_beyond_routers(dsr: DsrBalancer, method: Method, version: int) -> None:
    packet = ip(version) / tcp(method)
    dsr.set_owner(BEHIND_A_ROUTER)
    dsr.public(from_client(packet)).must_be("tunnelled", to_node(method, packet, BEHIND_A_ROUTER))


@every_version
def test_l2_uses_the_ipv6_neighbour_if_there_is_no_other(dsr: DsrBalancer, version: int) -> None:
    packet = ip(version) / tcp(L2)
    dsr.set_owner(ONLY_BY_6)
    dsr.public(from_client(packet)).must_be("bridged", to_node(L2, packet, ONLY_BY_6))


@every_version
def test_a_tunnel_to_a_node_without_ipv6(dsr: DsrBalancer, version: int) -> None:
    packet = ip(version) / tcp(L3_6)
    dsr.set_owner(ONLY_4)
    dsr.public(from_client(packet)).must_be("tunnelled", to_node(L3_6, packet, ONLY_4, outer=4))


@every_tunnel
@every_version
@pytest.mark.parametrize("traffic_class", [0x01, 0x02, 0x03, 0xB8, 0xFF])
def test_the_traffic_class_is_copied_to_the_outer_header(
    dsr: DsrBalancer, method: Method, version: int, traffic_class: int
) -> None:
    packet = ip(version, **{"tos" if version == 4 else "tc": traffic_class}) / tcp(method)
    dsr.public(from_client(packet)).must_be("tunnelled", to_node(method, packet))


@every_method
def test_padding_is_forwarded(dsr: DsrBalancer, method: Method) -> None:
    packet = ip(4) / tcp(method)
    frame = bytes(from_client(packet)) + bytes(6)
    dsr.public(frame).must_be(method.verdict, to_node(method, packet) / Padding(bytes(6)))


@every_method
@pytest.mark.parametrize("checksum", [0, 1, 0xFFFE])
def test_a_wrong_checksum_is_left_for_the_node_to_detect(dsr: DsrBalancer, method: Method, checksum: int) -> None:
    packet = ip(4) / tcp(method, chksum=checksum)
    dsr.public(from_client(packet)).must_be(method.verdict, to_node(method, packet))


@pytest.mark.thorough("it tries every checksum")
@every_tunnel
def test_the_inner_checksum_for_every_sum(dsr: DsrBalancer, method: Method) -> None:
    """Decrementing the TTL may carry into every bit of the checksum."""
    for number in range(0, 65536, 251):
        packet = ip(4, id=number) / tcp(method)
        dsr.public(from_client(packet)).must_be("tunnelled", to_node(method, packet))


@every_method
@every_version
def test_extension_headers(dsr: DsrBalancer, method: Method, version: int) -> None:
    """IPv6 has extension headers before the ports, and IPv4 has the longest possible header."""
    if version == 4:
        packet = ip(4, options=b"\x01" * 40) / tcp(method)
    else:
        packet = ip(6) / IPv6ExtHdrHopByHop() / IPv6ExtHdrRouting() / tcp(method)
    dsr.public(from_client(packet)).must_be(method.verdict, to_node(method, packet))


UNTOUCHED = {
    "an echo request": (ip(4) / ICMP(), "other_protocol"),
    "an echo request, IPv6": (ip(6) / ICMPv6EchoRequest(), "other_protocol"),
    "a protocol without ports": (ip(4, proto=89) / Raw(bytes(40)), "other_protocol"),
    "half a TCP header": (ip(4, len=39) / tcp(L2), "malformed"),
    "half a UDP header": (ip(4, proto=17) / Raw(bytes(7)), "malformed"),
    "half a TCP header, IPv6": (ip(6, nh=6) / Raw(bytes(19)), "malformed"),
}


@pytest.mark.parametrize("case", UNTOUCHED)
def test_other_packets_stay_unchanged(dsr: DsrBalancer, case: str) -> None:
    packet, verdict = UNTOUCHED[case]
    dsr.public(from_client(packet)).must_be(verdict, from_client(packet))


def test_slots_choose_the_node(dsr: DsrBalancer) -> None:
    """The choice matches the oracle's, for both IP versions and both protocols."""
    nodes = (NODE, OTHER)
    dsr.set_owners([nodes[number % 2].number for number in range(SLOTS)])
    for version in VERSIONS:
        for transport in (tcp, udp):
            for sport in range(1, 60000, 1999):
                packet = ip(version) / transport(L2, sport=sport)
                client, address = {4: (CLIENT, VIP), 6: (CLIENT6, VIP6)}[version]
                protocol = 6 if transport is tcp else 17
                number = slot(client, sport, address, L2.dport, SLOTS, protocol)
                dsr.public(from_client(packet)).must_be("bridged", to_node(L2, packet, nodes[number % 2]))


def test_a_load_balancer_without_ipv6() -> None:
    """It has no source address for IPv6 tunnels, so it uses IPv4 ones."""
    listeners = tuple(listener for listener in SETTINGS.listeners if listener.mode == "l3")
    alone = DsrBalancer(replace(SETTINGS, source_address6=None, listeners=listeners))
    packet = ip(6) / tcp(L3_6)
    alone.public(from_client(packet)).must_be("tunnelled", to_node(L3_6, packet, outer=4))
