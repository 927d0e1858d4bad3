"""Test ICMP in modes l2 and l3: oversized packets are answered, and errors about a node's packets reach that node."""

import time
from collections.abc import Callable
from typing import Any

import pytest
from scapy.layers.inet import ICMP, IP
from scapy.layers.inet6 import (
    ICMPv6DestUnreach,
    ICMPv6PacketTooBig,
    ICMPv6ParamProblem,
    ICMPv6TimeExceeded,
    IPv6,
    IPv6ExtHdrDestOpt,
    PadN,
)
from scapy.layers.l2 import Dot1AD, Dot1Q, Ether
from scapy.packet import Packet, Raw

from gale.linux.bpf.test_run import run_program
from tests.packet.dsr import (
    CLIENT6,
    L2,
    L3_4,
    L3_6,
    LOW_MTU,
    LOW_MTU_NODE,
    METHODS,
    NODE,
    OTHER,
    SLOTS,
    UNKNOWN,
    VERSIONS,
    VIP6,
    DsrBalancer,
    Method,
    a_node,
    fragments,
    from_client,
    ip,
    on_one_cpu,
    swap_addresses,
    tcp,
    to_node,
    udp,
    with_options,
)
from tests.packet.oracle import slot
from tests.packet.packets import CLIENT, NOT_A_VIP, PUBLIC_MAC, ROUTER_MAC, SPORT, VIP

pytestmark = pytest.mark.thorough("many cases")

Transport = Callable[..., Packet]

ROUTER, ROUTER6 = "203.0.113.1", "2001:db8:9::1"
"""This router is somewhere between the client and the load balancer."""
QUOTED = {4: 128, 6: 1232}
ANSWERS_PER_S = 1000

every_method = pytest.mark.parametrize("method", METHODS, ids=lambda method: method.name)
every_version = pytest.mark.parametrize("version", VERSIONS)
every_protocol = pytest.mark.parametrize("transport", [tcp, udp], ids=["tcp", "udp"])


def of_size(packet: Packet, size: int) -> Packet:
    """Return the IP packet with a payload that brings it to the given size."""
    return packet / Raw(bytes(number % 251 for number in range(size - len(packet))))


def answer(version: int, packet: Packet, mtu: int, *tags: Packet) -> Packet:
    """Return the "packet too big" error that the packet's sender should get."""
    frame = Ether(src=PUBLIC_MAC, dst=ROUTER_MAC)
    for tag in tags:
        frame = frame / tag
    quoted = bytes(packet)[: QUOTED[version]]
    if version == 4:
        icmp = ICMP(type=3, code=4, nexthopmtu=mtu)
        return frame / IP(src=VIP, dst=CLIENT, id=0, tos=0xC0, ttl=64) / icmp / Raw(quoted)
    # The quote is given as bytes, or else scapy would compute the checksum over its own reading of it.
    return frame / IPv6(src=VIP6, dst=CLIENT6, tc=0xC0, hlim=64) / ICMPv6PacketTooBig(mtu=mtu) / Raw(quoted)


@every_protocol
@every_version
@every_method
class TestTooBig:
    """These tests send packets that exceed the MTU towards their node."""

    def test_is_answered(self, dsr: DsrBalancer, method: Method, version: int, transport: Transport) -> None:
        """The largest packet that fits is forwarded, and one that is a byte longer is answered."""
        dsr.set_owner(LOW_MTU_NODE)
        fits = LOW_MTU - method.overhead
        packet = of_size(ip(version) / transport(method), fits)
        dsr.public(from_client(packet)).must_be(method.verdict, to_node(method, packet, LOW_MTU_NODE))
        packet = of_size(ip(version) / transport(method), fits + 1)
        dsr.public(from_client(packet)).must_be("too_big", answer(version, packet, fits))

    def test_without_dont_fragment_too(
        self, dsr: DsrBalancer, method: Method, version: int, transport: Transport
    ) -> None:
        dsr.set_owner(LOW_MTU_NODE)
        for fields in ({"flags": "DF"}, {"flags": 0}) if version == 4 else ({},):
            packet = of_size(ip(version, **fields) / transport(method), 1500)
            expected = answer(version, packet, LOW_MTU - method.overhead)
            dsr.public(from_client(packet)).must_be("too_big", expected)

    def test_in_vlans(self, dsr: DsrBalancer, method: Method, version: int, transport: Transport) -> None:
        """The error goes back in the VLANs in which the packet arrived."""
        dsr.set_owner(LOW_MTU_NODE)
        packet = of_size(ip(version) / transport(method), 1500)
        for tags in ([Dot1Q(vlan=7, prio=5)], [Dot1AD(vlan=8), Dot1Q(vlan=7)], [Dot1Q(vlan=8), Dot1AD(vlan=7)]):
            expected = answer(version, packet, LOW_MTU - method.overhead, *tags)
            dsr.public(from_client(packet, *tags)).must_be("too_big", expected)

    def test_with_options(self, dsr: DsrBalancer, method: Method, version: int, transport: Transport) -> None:
        dsr.set_owner(LOW_MTU_NODE)
        packet = of_size(with_options(version) / transport(method), 1500)
        expected = answer(version, packet, LOW_MTU - method.overhead)
        dsr.public(from_client(packet)).must_be("too_big", expected)

    def test_with_padding(self, dsr: DsrBalancer, method: Method, version: int, transport: Transport) -> None:
        dsr.set_owner(LOW_MTU_NODE)
        packet = of_size(ip(version) / transport(method), 1480)
        expected = answer(version, packet, LOW_MTU - method.overhead)
        dsr.public(bytes(from_client(packet)) + bytes(20)).must_be("too_big", expected)

    def test_a_first_fragment(self, dsr: DsrBalancer, method: Method, version: int, transport: Transport) -> None:
        dsr.set_owner(LOW_MTU_NODE)
        first, last = fragments(version, transport(method) / Raw(bytes(3000)), cut=1440)
        expected = answer(version, first, LOW_MTU - method.overhead)
        dsr.public(from_client(first)).must_be("too_big", expected)
        dsr.public(from_client(last)).must_be("too_big_quiet", from_client(last))

    def test_counts_no_traffic(self, dsr: DsrBalancer, method: Method, version: int, transport: Transport) -> None:
        dsr.set_owner(LOW_MTU_NODE)
        before = dsr.traffic(method)
        dsr.public(from_client(of_size(ip(version) / transport(method), 1500)))
        assert dsr.traffic(method) == before


@pytest.mark.parametrize("method", [L3_4, L3_6], ids=lambda method: method.name)
def test_no_ipv6_mtu_below_the_minimum_is_reported(dsr: DsrBalancer, method: Method) -> None:
    """An IPv6 sender never goes below 1280 bytes, so a smaller packet that does not fit can only be dropped."""
    node = a_node(22, mtu=1280)
    dsr.set_node(node)
    dsr.set_owner(node)
    fits = 1280 - method.overhead
    for size in (fits, fits + 1, 1280):
        packet = of_size(ip(6) / udp(method), size)
        expected = (
            (method.verdict, to_node(method, packet, node)) if size == fits else ("too_narrow", from_client(packet))
        )
        dsr.public(from_client(packet)).must_be(*expected)
    packet = of_size(ip(6) / udp(method), 1281)
    dsr.public(from_client(packet)).must_be("too_big", answer(6, packet, 1280))


def test_long_extension_headers_are_quoted(dsr: DsrBalancer) -> None:
    """The sender needs the ports that follow them."""
    dsr.set_owner(LOW_MTU_NODE)
    packet = of_size(ip(6) / IPv6ExtHdrDestOpt(options=[PadN(optdata=bytes(250))] * 3) / tcp(L3_4), 1500)
    outcome = dsr.public(from_client(packet))
    outcome.must_be("too_big", answer(6, packet, LOW_MTU - 20))


@every_version
def test_errors_are_rate_limited(dsr: DsrBalancer, version: int) -> None:
    """The limit applies to each CPU. Packets beyond it are dropped silently, and counted."""
    dsr.set_owner(LOW_MTU_NODE)
    packet = bytes(from_client(of_size(ip(version) / tcp(L2), 1500)))
    before = dsr.counters()
    begin = time.monotonic()
    with on_one_cpu():
        for _ in range(ANSWERS_PER_S + 200):
            run_program(dsr.program.public_fd, packet)
    took_s = time.monotonic() - begin
    replied, suppressed = (dsr.counters()[name] - before[name] for name in ("too_big", "too_big_quiet"))
    assert replied + suppressed == ANSWERS_PER_S + 200
    assert replied == ANSWERS_PER_S or took_s >= 1


def error(version: int, kind: Packet, quoted: Packet, **fields: Any) -> Packet:
    """Return a router's ICMP error to the service's address, about a packet that a node sent from that address."""
    source = {4: ROUTER, 6: ROUTER6}[version]
    return ip(version, src=source, **fields) / kind / Raw(bytes(quoted))


def answered(version: int, method: Method, transport: Callable[..., Packet], sport: int = SPORT) -> Packet:
    """Return a packet that a node has sent to the client."""
    source, destination = {4: (VIP, CLIENT), 6: (VIP6, CLIENT6)}[version]
    return ip(version, src=source, dst=destination) / transport(method, sport=method.dport, dport=sport) / bytes(64)


FRAGMENTATION_NEEDED = ICMP(type=3, code=4, nexthopmtu=1300)
ERRORS = {
    4: [
        FRAGMENTATION_NEEDED,
        *(ICMP(type=3, code=code) for code in (0, 1, 3, 13)),
        ICMP(type=11, code=0),
        ICMP(type=12, code=0),
    ],
    6: [ICMPv6PacketTooBig(mtu=1300), ICMPv6DestUnreach(code=4), ICMPv6TimeExceeded(), ICMPv6ParamProblem()],
}


@every_protocol
@every_version
@every_method
class TestErrors:
    """These tests send ICMP errors about packets that a node has sent to a client."""

    def test_go_to_the_node_of_the_flow(
        self, dsr: DsrBalancer, method: Method, version: int, transport: Transport
    ) -> None:
        """Each of two nodes gets every kind of error about its own flows, by the same method as the flows' packets."""
        owners = (NODE, OTHER)
        dsr.set_owners([owners[number % 2].number for number in range(SLOTS)])
        seen = set()
        for sport in range(SPORT, SPORT + 16):
            client, address = {4: (CLIENT, VIP), 6: (CLIENT6, VIP6)}[version]
            number = slot(client, sport, address, method.dport, SLOTS, {tcp: 6, udp: 17}[transport])
            for kind in ERRORS[version] if number % 2 not in seen else []:
                packet = error(version, kind, answered(version, method, transport, sport))
                expected = to_node(method, packet, owners[number % 2])
                dsr.public(from_client(packet)).must_be("error_forwarded", expected)
            seen.add(number % 2)
        assert len(seen) == 2

    def test_may_quote_little_and_have_options(
        self, dsr: DsrBalancer, method: Method, version: int, transport: Transport
    ) -> None:
        """Eight bytes of the transport header are enough, and options or extension headers may precede them."""
        quoted = answered(version, method, transport)
        header = 20 if version == 4 else 40
        for packet in (
            error(version, ERRORS[version][0], bytes(quoted)[: header + 8]),
            error(version, ERRORS[version][0], swap_addresses(with_options(version)) / quoted.payload),
            error(version, ERRORS[version][0], quoted, **({"options": b"\1\1\1\0"} if version == 4 else {})),
        ):
            dsr.public(from_client(packet)).must_be("error_forwarded", to_node(method, packet))

    def test_about_a_first_fragment(self, dsr: DsrBalancer, method: Method, version: int, transport: Transport) -> None:
        first, last = fragments(version, transport(method, sport=method.dport, dport=SPORT) / bytes(64))
        packet = error(version, ERRORS[version][0], swap_addresses(first))
        dsr.public(from_client(packet)).must_be("error_forwarded", to_node(method, packet))
        packet = error(version, ERRORS[version][0], swap_addresses(last))
        dsr.public(from_client(packet)).must_be("unrelated_error", from_client(packet))

    def test_about_other_packets(self, dsr: DsrBalancer, method: Method, version: int, transport: Transport) -> None:
        elsewhere = {4: NOT_A_VIP, 6: CLIENT6}[version]
        served, kind = answered(version, method, transport), ERRORS[version][0]
        unrelated, cut = served.copy(), bytes(served)[: (20 if version == 4 else 40) + 7]
        unrelated.src = elsewhere
        for quoted in (unrelated, swap_addresses(served), ip(version, dst=elsewhere) / transport(method), cut, b""):
            packet = error(version, kind, quoted)
            dsr.public(from_client(packet)).must_be("unrelated_error", from_client(packet))

    def test_to_another_address(self, dsr: DsrBalancer, method: Method, version: int, transport: Transport) -> None:
        """An error must be addressed to the source of the packet that it quotes, or it is not a service's."""
        elsewhere = {4: NOT_A_VIP, 6: CLIENT6}[version]
        packet = error(version, ERRORS[version][0], answered(version, method, transport), dst=elsewhere)
        dsr.public(from_client(packet)).must_be("unrelated_error", from_client(packet))

    def test_ttl(self, dsr: DsrBalancer, method: Method, version: int, transport: Transport) -> None:
        packet = error(version, ERRORS[version][0], answered(version, method, transport), ttl=0)
        dsr.public(from_client(packet)).must_be("ttl_expired", from_client(packet))

    def test_no_neighbour(self, dsr: DsrBalancer, method: Method, version: int, transport: Transport) -> None:
        dsr.set_owner(UNKNOWN)
        packet = error(version, ERRORS[version][0], answered(version, method, transport))
        dsr.public(from_client(packet)).must_be("no_neighbour", from_client(packet))

    def test_are_not_answered(self, dsr: DsrBalancer, method: Method, version: int, transport: Transport) -> None:
        dsr.set_owner(LOW_MTU_NODE)
        packet = error(version, ERRORS[version][0], answered(version, method, transport) / bytes(1350))
        dsr.public(from_client(packet)).must_be("too_big_quiet", from_client(packet))
