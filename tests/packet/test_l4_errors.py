"""Test ICMP errors in mode l4: each reaches the sender of the quoted packet, and quotes it as it was sent.

Scapy computes all three checksums of the expected frames: the outer header's, ICMP's, and the quoted packet's.
"""

from collections.abc import Callable
from typing import Any

import pytest
from scapy.layers.inet import IP, UDP, IPOption_NOP
from scapy.layers.inet6 import IPv6ExtHdrDestOpt
from scapy.packet import Packet

from tests.packet.balancer import NUMBERS, Balancer
from tests.packet.packets import (
    BUILDERS,
    CLIENT,
    HEADER,
    NEIGHBOUR,
    NODE_A,
    NODE_MACS,
    NOT_A_VIP,
    PRIVATE_MAC,
    PUBLIC_MAC,
    ROUTER,
    ROUTER_MAC,
    SOURCE,
    SPORT,
    VIP,
    FrameBuilder,
    builder_id,
    packet_of,
)

KINDS = {
    4: {"unreachable": (3, 1), "fragmentation needed": (3, 4), "time exceeded": (11, 0), "parameter problem": (12, 0)},
    6: {"unreachable": (1, 4), "packet too big": (2, 0), "time exceeded": (3, 0), "parameter problem": (4, 1)},
}
FIRST_PORTS = 8
"""An error always quotes this many bytes of the transport header (RFC 792)."""
PORT_CHANGED = SPORT + 1
PORT_REUSE_S = 120
"""After this time, the SNAT port of an unanswered flow may be reused."""

Quote = Callable[[FrameBuilder, Packet], bytes]


def whole(_: FrameBuilder, packet: Packet) -> bytes:
    return bytes(packet_of(packet))


def cut(missing: int) -> Quote:
    """Return a quote that ends `missing` bytes before the end of a 20-byte TCP header."""
    return lambda builder, packet: bytes(packet_of(packet))[: HEADER[builder.version] + 20 - missing]


def as_first_fragment(builder: FrameBuilder, packet: Packet) -> bytes:
    """Quote the packet's first fragment, which has the ports."""
    return bytes(packet_of(builder.fragments(packet)[0]))


QUOTES: dict[str, Quote] = {
    "whole": whole,
    "8 bytes behind its IP header": cut(20 - FIRST_PORTS),
    "all before its checksum": cut(4),
    "just its checksum": cut(2),
    "first fragment": as_first_fragment,
}

every_builder = pytest.mark.parametrize("builder", BUILDERS, ids=builder_id)
every_quote = pytest.mark.parametrize("quote", QUOTES.values(), ids=QUOTES.keys())
every_kind = pytest.mark.parametrize(
    ("builder", "kind"),
    [(builder, kind) for builder in BUILDERS for kind in KINDS[builder.version].values()],
    ids=[f"{builder_id(builder)}, {name}" for builder in BUILDERS for name in KINDS[builder.version]],
)


def error_from_router(
    builder: FrameBuilder, quoted: Packet | bytes, *, who: str = ROUTER, to: str = VIP, **more: Any
) -> Packet:
    """Return an error from somewhere in the network, as it arrives on the public interface."""
    return builder.error((ROUTER_MAC, PUBLIC_MAC), (who, to), quoted, **{"ttl": 64, **more})


def error_to_node(builder: FrameBuilder, quoted: Packet | bytes, **more: Any) -> Packet:
    return builder.error((PRIVATE_MAC, NODE_MACS[NODE_A]), (SOURCE, NODE_A), quoted, **{"ttl": 63, **more})


def error_from_node(
    builder: FrameBuilder, quoted: Packet | bytes, *, who: str = NODE_A, to: str = SOURCE, **more: Any
) -> Packet:
    """Return an error from a node or a router on the path to it, as it arrives on the private interface."""
    return builder.error((NODE_MACS[NODE_A], PRIVATE_MAC), (who, to), quoted, **{"ttl": 64, **more})


def error_to_client(builder: FrameBuilder, quoted: Packet | bytes, *, client: str = CLIENT, **more: Any) -> Packet:
    return builder.error((PUBLIC_MAC, ROUTER_MAC), (VIP, client), quoted, **{"ttl": 63, **more})


@pytest.fixture(params=BUILDERS, ids=builder_id)
def builder(request: pytest.FixtureRequest) -> FrameBuilder:
    """Provide each combination of IP version and protocol."""
    chosen: FrameBuilder = request.param
    return chosen


@pytest.fixture
def flow(balancer: Balancer, builder: FrameBuilder) -> Balancer:
    balancer.public(builder.from_client("S"))
    balancer.private(builder.from_node("SA"))
    balancer.public(builder.from_client())
    return balancer


@every_kind
def test_of_every_kind(balancer: Balancer, builder: FrameBuilder, kind: tuple[int, int]) -> None:
    balancer.public(builder.from_client("S"))
    sent, seen = builder.from_node(payload=b"data"), builder.to_client(payload=b"data", ttl=64)
    balancer.public(error_from_router(builder, whole(builder, seen), kind=kind)).must_be(
        "error_forwarded", error_to_node(builder, whole(builder, sent), kind=kind)
    )
    sent, seen = builder.from_client(payload=b"data"), builder.to_node(payload=b"data", ttl=64)
    balancer.private(error_from_node(builder, whole(builder, seen), kind=kind)).must_be(
        "error_returned", error_to_client(builder, whole(builder, sent), kind=kind)
    )


@every_quote
def test_however_much_is_quoted(flow: Balancer, builder: FrameBuilder, quote: Quote) -> None:
    """The payload has an odd number of bytes, and is the same on both sides."""
    data = b"an odd number"
    sent, seen = builder.from_node(payload=data), builder.to_client(payload=data, ttl=64)
    flow.public(error_from_router(builder, quote(builder, seen))).must_be(
        "error_forwarded", error_to_node(builder, quote(builder, sent))
    )
    sent, seen = builder.from_client(payload=data), builder.to_node(payload=data, ttl=64)
    flow.private(error_from_node(builder, quote(builder, seen))).must_be(
        "error_returned", error_to_client(builder, quote(builder, sent))
    )


@pytest.mark.parametrize("builder", [builder for builder in BUILDERS if builder.tcp], ids=builder_id)
def test_half_a_checksum_stays_as_it_is(flow: Balancer, builder: FrameBuilder) -> None:
    """Half a checksum cannot be updated. The ICMP checksum, which covers the whole quote, is still right."""
    half = cut(3)
    sent, seen = half(builder, builder.from_node()), half(builder, builder.to_client(ttl=64))
    flow.public(error_from_router(builder, seen)).must_be(
        "error_forwarded", error_to_node(builder, sent[:-1] + seen[-1:])
    )


def test_the_quoted_ttl_is_kept(flow: Balancer, builder: FrameBuilder) -> None:
    """The quote shows the TTL that the reporting router saw."""
    sent, seen = (whole(builder, make(ttl=1)) for make in (builder.from_node, builder.to_client))
    flow.public(error_from_router(builder, seen)).must_be("error_forwarded", error_to_node(builder, sent))


def test_the_quoted_packet_has_options_or_an_extension_header(flow: Balancer, builder: FrameBuilder) -> None:
    some = {"options": [IPOption_NOP()] * 4} if builder.version == 4 else {"between": IPv6ExtHdrDestOpt()}
    sent, seen = (whole(builder, make(ttl=9, **some)) for make in (builder.from_node, builder.to_client))
    flow.public(error_from_router(builder, seen)).must_be("error_forwarded", error_to_node(builder, sent))
    sent, seen = (whole(builder, make(ttl=9, **some)) for make in (builder.from_client, builder.to_node))
    flow.private(error_from_node(builder, seen)).must_be("error_returned", error_to_client(builder, sent))


def test_the_error_has_options_or_an_extension_header(flow: Balancer, builder: FrameBuilder) -> None:
    some = {"options": [IPOption_NOP()] * 4} if builder.version == 4 else {"between": IPv6ExtHdrDestOpt()}
    sent, seen = whole(builder, builder.from_node()), whole(builder, builder.to_client(ttl=64))
    flow.public(error_from_router(builder, seen, **some)).must_be(
        "error_forwarded", error_to_node(builder, sent, **some)
    )


def test_of_a_datagram_without_a_checksum(balancer: Balancer) -> None:
    def without_checksum(packet: Packet) -> bytes:
        packet[UDP].chksum = 0
        return bytes(packet[IP])

    builder = FrameBuilder(4, "udp")
    balancer.public(builder.from_client())
    sent, seen = without_checksum(builder.from_node()), without_checksum(builder.to_client(ttl=64))
    balancer.public(error_from_router(builder, seen)).must_be("error_forwarded", error_to_node(builder, sent))
    sent, seen = without_checksum(builder.from_client()), without_checksum(builder.to_node(ttl=64))
    balancer.private(error_from_node(builder, seen)).must_be("error_returned", error_to_client(builder, sent))


def test_of_a_flow_whose_port_is_not_its_clients(balancer: Balancer, builder: FrameBuilder) -> None:
    balancer.public(builder.from_client("S", client=NEIGHBOUR))
    balancer.public(builder.from_client("S"))
    (port,) = (entry.source_port for entry in balancer.flows.entries() if entry.client == builder.address(CLIENT))
    sent, seen = whole(builder, builder.from_node(dport=port)), whole(builder, builder.to_client(ttl=64))
    balancer.public(error_from_router(builder, seen)).must_be("error_forwarded", error_to_node(builder, sent))
    sent, seen = whole(builder, builder.from_client()), whole(builder, builder.to_node(sport=port, ttl=64))
    balancer.private(error_from_node(builder, seen)).must_be("error_returned", error_to_client(builder, sent))


def test_from_a_router_between_load_balancer_and_node(flow: Balancer, builder: FrameBuilder) -> None:
    """The client gets the error from the service's address, which is the only one that it knows."""
    sent, seen = (whole(builder, make(ttl=3)) for make in (builder.from_client, builder.to_node))
    flow.private(error_from_node(builder, seen, who=ROUTER)).must_be("error_returned", error_to_client(builder, sent))


def test_an_expired_ttl(flow: Balancer, builder: FrameBuilder) -> None:
    """A client's packet may arrive with a TTL of 1, because the service is its destination. A node's packet may not."""
    inbound = error_from_router(builder, whole(builder, builder.to_client()), ttl=0)
    flow.public(inbound).must_be("ttl_expired", inbound)
    outbound = error_from_node(builder, whole(builder, builder.to_node()), ttl=1)
    flow.private(outbound).must_be("ttl_expired", outbound)


def test_about_no_flow(balancer: Balancer, builder: FrameBuilder) -> None:
    inbound = error_from_router(builder, whole(builder, builder.to_client()))
    balancer.public(inbound).must_be("unrelated_error", inbound)
    outbound = error_from_node(builder, whole(builder, builder.to_node()))
    balancer.private(outbound).must_be("not_a_reply", outbound)


def test_about_another_flow(flow: Balancer, builder: FrameBuilder) -> None:
    for seen in (
        builder.to_client(dport=PORT_CHANGED),
        builder.to_client(client=NEIGHBOUR),
        builder.to_client(source=NOT_A_VIP),
    ):
        inbound = error_from_router(builder, whole(builder, seen))
        flow.public(inbound).must_be("unrelated_error", inbound)
    for seen in (builder.to_node(sport=PORT_CHANGED), builder.to_node(dport=PORT_CHANGED)):
        outbound = error_from_node(builder, whole(builder, seen))
        flow.private(outbound).must_be("not_a_reply", outbound)


def test_about_a_flow_whose_port_has_gone_to_another(balancer: Balancer, builder: FrameBuilder) -> None:
    balancer.public(builder.from_client("S"))
    balancer.idle(PORT_REUSE_S)
    balancer.public(builder.from_client("S", client=NEIGHBOUR)).must_be("opened", builder.to_node("S"))
    inbound = error_from_router(builder, whole(builder, builder.to_client()))
    balancer.public(inbound).must_be("unrelated_error", inbound)
    sent, seen = whole(builder, builder.from_node()), whole(builder, builder.to_client(client=NEIGHBOUR, ttl=64))
    balancer.public(error_from_router(builder, seen)).must_be("error_forwarded", error_to_node(builder, sent))


def test_to_another_address(flow: Balancer, builder: FrameBuilder) -> None:
    """An error must be addressed to the source of the packet that it quotes."""
    inbound = error_from_router(builder, whole(builder, builder.to_client()), to=NOT_A_VIP)
    flow.public(inbound).must_be("unrelated_error", inbound)
    outbound = error_from_node(builder, whole(builder, builder.to_node()), to=CLIENT)
    flow.private(outbound).must_be("not_a_reply", outbound)


@pytest.mark.parametrize("bytes_left", [0, 7, 19])
def test_too_little_is_quoted(flow: Balancer, builder: FrameBuilder, bytes_left: int) -> None:
    quoted = whole(builder, builder.to_client())[
        : bytes_left + (HEADER[builder.version] if bytes_left == FIRST_PORTS - 1 else 0)
    ]
    inbound = error_from_router(builder, quoted)
    flow.public(inbound).must_be("unrelated_error", inbound)
    outbound = error_from_node(builder, quoted)
    flow.private(outbound).must_be("not_a_reply", outbound)


def test_a_later_fragment_is_quoted(flow: Balancer, builder: FrameBuilder) -> None:
    """A later fragment has no ports, so its flow cannot be found."""
    inbound = error_from_router(builder, bytes(packet_of(builder.fragments(builder.to_client(payload=bytes(64)))[1])))
    flow.public(inbound).must_be("unrelated_error", inbound)


def test_a_fragmented_error_is_left_to_the_kernel(flow: Balancer, builder: FrameBuilder) -> None:
    for part in builder.fragments(error_from_router(builder, whole(builder, builder.to_client()))):
        flow.public(part).must_be("other_protocol", part)


def test_the_node_is_gone(flow: Balancer, builder: FrameBuilder) -> None:
    inbound = error_from_router(builder, whole(builder, builder.to_client()))
    flow.set_node(NUMBERS[NODE_A], NODE_A, link=0)
    flow.public(inbound).must_be("no_neighbour", inbound)
    flow.maps.clear_node(NUMBERS[NODE_A])
    flow.public(inbound).must_be("node_gone", inbound)


def test_errors_neither_open_nor_change_flows(flow: Balancer, builder: FrameBuilder) -> None:
    """They must not, because anybody can forge an ICMP error."""
    before = [flow.flows.memory.tobytes(), flow.returns.memory.tobytes()]
    flow.public(error_from_router(builder, whole(builder, builder.to_client())))
    flow.private(error_from_node(builder, whole(builder, builder.to_node())))
    assert [flow.flows.memory.tobytes(), flow.returns.memory.tobytes()] == before
