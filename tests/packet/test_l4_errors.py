"""Test ICMP errors in mode l4: each reaches the sender of the quoted packet, and quotes it as it was sent.

Scapy computes all three checksums of the expected frames: the outer header's, ICMP's, and the quoted packet's.
"""

from collections.abc import Callable, Iterable
from typing import Any

import pytest
from scapy.layers.inet import IPOption_NOP
from scapy.layers.inet6 import IPv6ExtHdrDestOpt
from scapy.packet import Packet

from tests.packet.balancer import NUMBERS, Balancer
from tests.packet.cases import UDP4, every_tcp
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
    without_checksum,
)

KINDS = {
    4: {"unreachable": (3, 1), "fragmentation needed": (3, 4), "time exceeded": (11, 0), "parameter problem": (12, 0)},
    6: {"unreachable": (1, 4), "packet too big": (2, 0), "time exceeded": (3, 0), "parameter problem": (4, 1)},
}
PORT_REUSE_S = 120
"""After this time, the SNAT port of an unanswered flow may be reused."""


def quote(packet: Packet | bytes) -> bytes:
    """Return the IP packet inside a frame. Bytes are a quote already."""
    return packet if isinstance(packet, bytes) else bytes(packet_of(packet))


def from_router(builder: FrameBuilder, seen: Packet | bytes, to: str = VIP, **more: Any) -> Packet:
    """Return an error from somewhere in the network, as it arrives on the public interface."""
    return builder.error((ROUTER_MAC, PUBLIC_MAC), (ROUTER, to), quote(seen), **{"ttl": 64, **more})


def from_node(builder: FrameBuilder, seen: Packet | bytes, who: str = NODE_A, to: str = SOURCE, **more: Any) -> Packet:
    """Return an error from a node or a router on the path to it, as it arrives on the private interface."""
    return builder.error((NODE_MACS[NODE_A], PRIVATE_MAC), (who, to), quote(seen), **{"ttl": 64, **more})


def must_be_translated(lb: Balancer, builder: FrameBuilder, part: Callable = quote, kind=(3, 4), **fields: Any) -> None:
    """Check an error of this kind in each direction, which quotes a `part` of a packet that has these fields.

    The quote keeps the TTL that the reporting router saw.
    """
    fields = {"ttl": 64, **fields}
    sent, seen = (quote(part(make(**fields))) for make in (builder.from_node, builder.to_client))
    lb.public(from_router(builder, seen, kind=kind)).must_be("error_forwarded", builder.error_to_node(sent, kind=kind))
    sent, seen = (quote(part(make(**fields))) for make in (builder.from_client, builder.to_node))
    lb.private(from_node(builder, seen, kind=kind)).must_be("error_returned", builder.error_to_client(sent, kind=kind))


def must_be_unrelated(balancer: Balancer, inbound: Iterable[Packet], outbound: Iterable[Packet] = ()) -> None:
    """Check that these errors on the public and on the private side are left to the kernel."""
    for error in inbound:
        balancer.public(error).must_be("unrelated_error", error)
    for error in outbound:
        balancer.private(error).must_be("not_a_reply", error)


@pytest.fixture(params=BUILDERS, ids=builder_id)
def builder(request: pytest.FixtureRequest) -> FrameBuilder:
    """Provide each combination of IP version and protocol."""
    return request.param


@pytest.fixture
def flow(balancer: Balancer, builder: FrameBuilder) -> Balancer:
    balancer.establish(builder)
    return balancer


def test_of_every_kind(balancer: Balancer, builder: FrameBuilder) -> None:
    balancer.public(builder.from_client("S"))
    for kind in KINDS[builder.version].values():
        must_be_translated(balancer, builder, kind=kind, payload=b"data")


@pytest.mark.parametrize("size", [8, 16, 18, 999], ids=["8 bytes", "before TCP's checksum", "with it", "whole"])
def test_however_much_is_quoted(flow: Balancer, builder: FrameBuilder, size: int) -> None:
    """An error always quotes at least 8 bytes of the transport header (RFC 792)."""
    end = HEADER[builder.version] + size
    must_be_translated(flow, builder, lambda packet: quote(packet)[:end], payload=b"an odd number")


def test_only_a_first_fragment_has_the_ports_that_lead_to_its_flow(flow: Balancer, builder: FrameBuilder) -> None:
    must_be_translated(flow, builder, lambda packet: builder.fragments(packet)[0], payload=b"an odd number")
    must_be_unrelated(flow, [from_router(builder, builder.fragments(builder.to_client(payload=bytes(64)))[1])])


@every_tcp
def test_half_a_checksum_stays_as_it_is(flow: Balancer, builder: FrameBuilder) -> None:
    """Half a checksum cannot be updated. The ICMP checksum, which covers the whole quote, is still right."""
    sent, seen = quote(builder.from_node())[:-3], quote(builder.to_client(ttl=64))[:-3]
    flow.public(from_router(builder, seen)).must_be("error_forwarded", builder.error_to_node(sent[:-1] + seen[-1:]))


def test_the_quoted_ttl_is_kept(flow: Balancer, builder: FrameBuilder) -> None:
    must_be_translated(flow, builder, ttl=1)


def test_the_quote_or_the_error_has_options_or_an_extension_header(flow: Balancer, builder: FrameBuilder) -> None:
    some = {"options": [IPOption_NOP()] * 4} if builder.version == 4 else {"between": IPv6ExtHdrDestOpt()}
    must_be_translated(flow, builder, ttl=9, **some)
    sent, seen = builder.from_node(), builder.to_client(ttl=64)
    flow.public(from_router(builder, seen, **some)).must_be(
        "error_forwarded", builder.error_to_node(quote(sent), **some)
    )


def test_of_a_datagram_without_a_checksum(balancer: Balancer) -> None:

    balancer.public(UDP4.from_client())
    must_be_translated(balancer, UDP4, without_checksum)


def test_of_a_flow_whose_port_is_not_its_clients(balancer: Balancer, builder: FrameBuilder) -> None:
    balancer.public(builder.from_client("S", client=NEIGHBOUR))
    balancer.public(builder.from_client("S"))
    (port,) = (entry.source_port for entry in balancer.flows.entries() if entry.client == builder.address(CLIENT))
    sent, seen = builder.from_node(dport=port), builder.to_client(ttl=64)
    balancer.public(from_router(builder, seen)).must_be("error_forwarded", builder.error_to_node(quote(sent)))
    sent, seen = builder.from_client(), builder.to_node(sport=port, ttl=64)
    balancer.private(from_node(builder, seen)).must_be("error_returned", builder.error_to_client(quote(sent)))


def test_from_a_router_between_load_balancer_and_node(flow: Balancer, builder: FrameBuilder) -> None:
    """The client gets the error from the service's address, which is the only one that it knows."""
    sent, seen = (make(ttl=3) for make in (builder.from_client, builder.to_node))
    flow.private(from_node(builder, seen, who=ROUTER)).must_be("error_returned", builder.error_to_client(quote(sent)))


def test_an_expired_ttl(flow: Balancer, builder: FrameBuilder) -> None:
    """A client's packet may arrive with a TTL of 1, because the service is its destination. A node's packet may not."""
    inbound = from_router(builder, builder.to_client(), ttl=0)
    flow.public(inbound).must_be("ttl_expired", inbound)
    outbound = from_node(builder, builder.to_node(), ttl=1)
    flow.private(outbound).must_be("ttl_expired", outbound)


def test_about_another_flow(flow: Balancer, builder: FrameBuilder) -> None:
    replies = (
        builder.to_client(dport=SPORT + 1),
        builder.to_client(client=NEIGHBOUR),
        builder.to_client(source=NOT_A_VIP),
    )
    requests = builder.to_node(sport=SPORT + 1), builder.to_node(dport=SPORT + 1)
    must_be_unrelated(
        flow, (from_router(builder, seen) for seen in replies), (from_node(builder, seen) for seen in requests)
    )


def test_about_a_flow_whose_port_has_gone_to_another(balancer: Balancer, builder: FrameBuilder) -> None:
    balancer.public(builder.from_client("S"))
    balancer.idle(PORT_REUSE_S)
    balancer.public(builder.from_client("S", client=NEIGHBOUR)).must_be("opened", builder.to_node("S"))
    must_be_unrelated(balancer, [from_router(builder, builder.to_client())])
    sent, seen = builder.from_node(), builder.to_client(client=NEIGHBOUR, ttl=64)
    balancer.public(from_router(builder, seen)).must_be("error_forwarded", builder.error_to_node(quote(sent)))


def test_to_another_address(flow: Balancer, builder: FrameBuilder) -> None:
    """An error must be addressed to the source of the packet that it quotes."""
    inbound = from_router(builder, builder.to_client(), to=NOT_A_VIP)
    must_be_unrelated(flow, [inbound], [from_node(builder, builder.to_node(), to=CLIENT)])


def test_too_little_is_quoted(flow: Balancer, builder: FrameBuilder) -> None:
    for size in (0, 19, HEADER[builder.version] + 7):
        quoted = quote(builder.to_client())[:size]
        must_be_unrelated(flow, [from_router(builder, quoted)], [from_node(builder, quoted)])


def test_a_fragmented_error_is_left_to_the_kernel(flow: Balancer, builder: FrameBuilder) -> None:
    for part in builder.fragments(from_router(builder, builder.to_client())):
        flow.public(part).must_be("other_protocol", part)


def test_the_node_is_gone(flow: Balancer, builder: FrameBuilder) -> None:
    inbound = from_router(builder, builder.to_client())
    flow.set_node(NUMBERS[NODE_A], NODE_A, link=0)
    flow.public(inbound).must_be("no_neighbour", inbound)
    flow.maps.clear_node(NUMBERS[NODE_A])
    flow.public(inbound).must_be("node_gone", inbound)


def test_errors_neither_open_nor_change_flows(flow: Balancer, builder: FrameBuilder) -> None:
    """They must not, because anybody can forge an ICMP error."""
    before = [flow.flows.memory.tobytes(), flow.returns.memory.tobytes()]
    flow.public(from_router(builder, builder.to_client()))
    flow.private(from_node(builder, builder.to_node()))
    assert [flow.flows.memory.tobytes(), flow.returns.memory.tobytes()] == before
