"""Test modes l2 and l3 by comparing whole frames, for every forwarding method, IP version and protocol."""

from dataclasses import replace

import pytest
from scapy.layers.inet import ICMP
from scapy.layers.inet6 import ICMPv6EchoRequest, IPv6ExtHdrHopByHop, IPv6ExtHdrRouting
from scapy.packet import Padding, Raw

from tests.packet.dsr import (
    BEHIND_A_ROUTER,
    L2,
    L3_4,
    L3_6,
    NODE,
    ONLY_4,
    ONLY_BY_6,
    OTHER,
    SETTINGS,
    UNKNOWN,
    UNPLUGGED,
    DsrBalancer,
    Kind,
    Method,
    each_kind,
    fragments,
    from_client,
    ip,
    tcp,
    to_node,
    with_options,
)
from tests.packet.packets import NOT_A_VIP, SPORT

every_kind, every_tcp = each_kind(), each_kind(transports=[tcp])


@every_kind
def test_packets_are_forwarded(dsr: DsrBalancer, kind: Kind) -> None:
    longest_header = (
        ip(4, options=b"\x01" * 40) if kind.version == 4 else ip(6) / IPv6ExtHdrHopByHop() / IPv6ExtHdrRouting()
    )
    for packet in (
        kind.packet() / b"data",
        with_options(kind.version) / kind.segment() / b"x",
        longest_header / kind.segment(),
        # A TTL of 1 is enough, because the service's address is the packet's final destination.
        *(kind.packet(ttl=hops) for hops in (1, 2, 255)),
        # The traffic class is copied to the outer header.
        *(kind.packet(**{"tos" if kind.version == 4 else "tc": bits}) for bits in (0x01, 0x02, 0x03, 0xB8, 0xFF)),
        # A wrong checksum is left for the node to detect.
        *(ip(kind.version) / kind.segment(chksum=checksum) for checksum in (0, 1, 0xFFFE)),
    ):
        dsr.must_forward(kind.method, packet)


@every_kind
def test_fragments_follow_their_first(dsr: DsrBalancer, kind: Kind) -> None:
    dsr.share_slots(NODE, OTHER)
    dsr.must_not_forward(fragments(kind.version, kind.segment() / bytes(64))[1], "later_fragment")
    for sport in range(SPORT, SPORT + 4):
        owner = (NODE, OTHER)[kind.slot(sport) % 2]
        for part in fragments(kind.version, kind.segment(sport=sport) / bytes(64)):
            dsr.public(from_client(part)).must_be(kind.method.verdict, to_node(kind.method, part, owner, sport=sport))


@every_kind
def test_packets_that_cannot_be_forwarded_stay_unchanged_and_count_as_no_traffic(dsr: DsrBalancer, kind: Kind) -> None:
    before = dsr.traffic(kind.method)
    dsr.must_not_forward(kind.packet(ttl=0), "ttl_expired")
    dsr.must_not_forward(kind.packet(dst=kind.address(NOT_A_VIP)), "no_service")
    dsr.must_not_forward(ip(kind.version) / kind.segment(dport=kind.method.dport + 1), "no_service")
    dsr.clear_node(NODE)
    for owner, verdict in (
        (None, "no_node"),
        (NODE, "no_node"),
        (UNKNOWN, "no_neighbour"),
        (UNPLUGGED, "no_neighbour"),
    ):
        dsr.set_owner(owner)
        dsr.must_not_forward(kind.packet(), verdict)
    assert dsr.traffic(kind.method) == before


@every_kind
def test_padding_is_forwarded_but_not_counted(dsr: DsrBalancer, kind: Kind) -> None:
    method, packet, padding = kind.method, kind.packet() / bytes(100), Padding(bytes(10))
    before = dsr.traffic(method), dsr.node_traffic(NODE)
    dsr.public(from_client(packet) / padding).must_be(method.verdict, to_node(method, packet) / padding)
    for old, new in zip(before, (dsr.traffic(method), dsr.node_traffic(NODE)), strict=True):
        grown = {name: value - old.get(name, 0) for name, value in new.items() if value != old.get(name, 0)}
        assert grown == {"in_packets": 1, "in_bytes": len(packet)}


@every_tcp
def test_a_syn_counts_as_a_flow(dsr: DsrBalancer, kind: Kind) -> None:
    before = dsr.traffic(kind.method).get("flows", 0)
    for flags in ("S", "A", "SA", "FA", "SEC"):
        dsr.public(from_client(ip(kind.version) / kind.segment(flags=flags)))
    assert dsr.traffic(kind.method)["flows"] - before == 2


@every_tcp
def test_only_a_tunnel_reaches_beyond_routers(dsr: DsrBalancer, kind: Kind) -> None:
    dsr.set_owner(BEHIND_A_ROUTER)
    if kind.method.outer:
        dsr.must_forward(kind.method, kind.packet(), BEHIND_A_ROUTER)
    else:
        dsr.must_not_forward(kind.packet(), "not_on_link")


@each_kind([L2], [tcp])
def test_l2_uses_the_ipv6_neighbour_if_there_is_no_other(dsr: DsrBalancer, kind: Kind) -> None:
    dsr.set_owner(ONLY_BY_6)
    dsr.must_forward(L2, kind.packet(), ONLY_BY_6)


@each_kind([L3_6], [tcp])
def test_a_tunnel_to_a_node_without_ipv6(dsr: DsrBalancer, kind: Kind) -> None:
    dsr.set_owner(ONLY_4)
    dsr.public(from_client(kind.packet())).must_be("tunnelled", to_node(L3_6, kind.packet(), ONLY_4, outer=4))


@pytest.mark.thorough("it tries every checksum")
@pytest.mark.parametrize("method", [L3_4, L3_6], ids=lambda method: method.name)
def test_the_inner_checksum_for_every_sum(dsr: DsrBalancer, method: Method) -> None:
    """Decrementing the TTL may carry into every bit of the checksum."""
    for number in range(0, 65536, 251):
        dsr.must_forward(method, ip(4, id=number) / tcp(method))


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
    dsr.must_not_forward(*UNTOUCHED[case])


def test_a_load_balancer_without_ipv6() -> None:
    """It has no source address for IPv6 tunnels, so it uses IPv4 ones."""
    listeners = tuple(listener for listener in SETTINGS.listeners if listener.mode == "l3")
    alone = DsrBalancer(replace(SETTINGS, source_address6=None, listeners=listeners))
    packet = ip(6) / tcp(L3_6)
    alone.public(from_client(packet)).must_be("tunnelled", to_node(L3_6, packet, outer=4))
