"""Test ICMP in modes l2 and l3: oversized packets are answered, and errors about a node's packets reach that node."""

import pytest
from scapy.layers.inet import ICMP
from scapy.layers.inet6 import (
    ICMPv6DestUnreach,
    ICMPv6PacketTooBig,
    ICMPv6ParamProblem,
    ICMPv6TimeExceeded,
    IPv6ExtHdrDestOpt,
    PadN,
)
from scapy.layers.l2 import Dot1AD, Dot1Q
from scapy.packet import Packet, Raw

from tests.packet.dsr import (
    L3_4,
    L3_6,
    LOW_MTU,
    LOW_MTU_NODE,
    NODE,
    OTHER,
    UNKNOWN,
    DsrBalancer,
    Kind,
    Method,
    a_node,
    each_kind,
    fragments,
    from_client,
    ip,
    swap_addresses,
    tcp,
    too_big,
    udp,
    with_options,
)
from tests.packet.packets import HEADER, NOT_A_VIP, SPORT

pytestmark = pytest.mark.thorough("many cases")


def of_size(packet: Packet, size: int) -> Packet:
    """Return the IP packet with a payload that brings it to the given size."""
    return packet / Raw(bytes(number % 251 for number in range(size - len(packet))))


def must_be_answered(dsr: DsrBalancer, packet: Packet, mtu: int, *tags: Packet, padding: int = 0) -> None:
    """Assert that the sender of a packet gets a "packet too big" error, in the VLANs in which the packet arrived."""
    dsr.public(bytes(from_client(packet, *tags)) + bytes(padding)).must_be("too_big", too_big(packet, mtu, tags))


@each_kind()
def test_a_packet_above_the_mtu_towards_its_node_is_answered(dsr: DsrBalancer, kind: Kind) -> None:
    """The largest packet that fits is forwarded, and one that is a byte longer is answered."""
    dsr.set_owner(LOW_MTU_NODE)
    fits = LOW_MTU - kind.method.overhead
    dsr.must_forward(kind.method, of_size(kind.packet(), fits), LOW_MTU_NODE)
    before = dsr.traffic(kind.method)
    must_be_answered(dsr, of_size(kind.packet(), fits + 1), fits)
    for tags in ([], [Dot1Q(vlan=7, prio=5)], [Dot1AD(vlan=8), Dot1Q(vlan=7)], [Dot1Q(vlan=8), Dot1AD(vlan=7)]):
        must_be_answered(dsr, of_size(kind.packet(), 1500), fits, *tags)
    must_be_answered(dsr, of_size(with_options(kind.version) / kind.segment(), 1500), fits)
    must_be_answered(dsr, of_size(kind.packet(), 1480), fits, padding=20)
    if kind.version == 4:  # The packets so far did not have "don't fragment".
        must_be_answered(dsr, of_size(kind.packet(flags="DF"), 1500), fits)
    assert dsr.traffic(kind.method) == before


@each_kind()
def test_only_a_first_fragment_is_answered(dsr: DsrBalancer, kind: Kind) -> None:
    dsr.set_owner(LOW_MTU_NODE)
    first, last = fragments(kind.version, kind.segment() / bytes(3000), cut=1440)
    must_be_answered(dsr, first, LOW_MTU - kind.method.overhead)
    dsr.must_not_forward(last, "too_big_quiet")


@pytest.mark.parametrize("method", [L3_4, L3_6], ids=lambda method: method.name)
def test_no_ipv6_mtu_below_the_minimum_is_reported(dsr: DsrBalancer, method: Method) -> None:
    """An IPv6 sender never goes below 1280 bytes, so a smaller packet that does not fit can only be dropped."""
    node = a_node(22, mtu=1280)
    dsr.set_node(node)
    dsr.set_owner(node)
    fits = 1280 - method.overhead
    dsr.must_forward(method, of_size(ip(6) / udp(method), fits), node)
    for size in (fits + 1, 1280):
        dsr.must_not_forward(of_size(ip(6) / udp(method), size), "too_narrow")
    must_be_answered(dsr, of_size(ip(6) / udp(method), 1281), 1280)


def test_long_extension_headers_are_quoted(dsr: DsrBalancer) -> None:
    """The sender needs the ports that follow them."""
    dsr.set_owner(LOW_MTU_NODE)
    packet = of_size(ip(6) / IPv6ExtHdrDestOpt(options=[PadN(optdata=bytes(250))] * 3) / tcp(L3_4), 1500)
    must_be_answered(dsr, packet, LOW_MTU - 20)


ERRORS = {
    4: [
        ICMP(type=3, code=4, nexthopmtu=1300),
        *(ICMP(type=3, code=code) for code in (0, 1, 3, 13)),
        ICMP(type=11, code=0),
        ICMP(type=12, code=0),
    ],
    6: [ICMPv6PacketTooBig(mtu=1300), ICMPv6DestUnreach(code=4), ICMPv6TimeExceeded(), ICMPv6ParamProblem()],
}


@each_kind()
def test_errors_go_to_the_node_of_the_flow(dsr: DsrBalancer, kind: Kind) -> None:
    """Each of two nodes gets every kind of error about its own flows, by the same method as the flows' packets."""
    dsr.share_slots(NODE, OTHER)
    ports = {(NODE, OTHER)[kind.slot(port) % 2]: port for port in range(SPORT, SPORT + 16)}
    assert len(ports) == 2
    for owner, port in ports.items():
        for icmp in ERRORS[kind.version]:
            dsr.must_forward(kind.method, kind.error(icmp, kind.reply(port)), owner, "error_forwarded")


@each_kind()
def test_unusual_errors_are_forwarded(dsr: DsrBalancer, kind: Kind) -> None:
    """Eight bytes of the transport header are enough, and options or extension headers may precede them."""
    version, icmp, reply = kind.version, ERRORS[kind.version][0], kind.reply()
    for packet in (
        kind.error(icmp, bytes(reply)[: HEADER[version] + 8]),
        kind.error(icmp, swap_addresses(with_options(version)) / reply.payload),
        kind.error(icmp, reply, **({"options": b"\1\1\1\0"} if version == 4 else {})),
        kind.error(icmp, swap_addresses(fragments(version, reply.payload)[0])),
    ):
        dsr.must_forward(kind.method, packet, verdict="error_forwarded")


@each_kind()
def test_errors_about_other_packets_are_left_alone(dsr: DsrBalancer, kind: Kind) -> None:
    icmp, reply, elsewhere = ERRORS[kind.version][0], kind.reply(), kind.address(NOT_A_VIP)
    unrelated, cut = reply.copy(), bytes(reply)[: HEADER[kind.version] + 7]
    unrelated.src = elsewhere
    later_fragment = swap_addresses(fragments(kind.version, reply.payload)[1])
    for quoted in (unrelated, swap_addresses(reply), kind.packet(dst=elsewhere), cut, b"", later_fragment):
        dsr.must_not_forward(kind.error(icmp, quoted), "unrelated_error")
    # An error must be addressed to the source of the packet that it quotes, or it is not a service's.
    dsr.must_not_forward(kind.error(icmp, reply, dst=elsewhere), "unrelated_error")


@each_kind()
def test_errors_that_cannot_be_forwarded_are_not_answered(dsr: DsrBalancer, kind: Kind) -> None:
    icmp = ERRORS[kind.version][0]
    dsr.must_not_forward(kind.error(icmp, kind.reply(), ttl=0), "ttl_expired")
    dsr.set_owner(UNKNOWN)
    dsr.must_not_forward(kind.error(icmp, kind.reply()), "no_neighbour")
    dsr.set_owner(LOW_MTU_NODE)
    dsr.must_not_forward(kind.error(icmp, kind.reply() / bytes(1350)), "too_big_quiet")
