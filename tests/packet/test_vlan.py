"""Test that a frame leaves with the VLAN tag of its next hop, whatever tags it arrived with."""

from collections.abc import Callable

import pytest
from scapy.layers.inet import IP
from scapy.layers.l2 import Dot1AD, Dot1Q, Ether
from scapy.packet import Packet, Padding

from tests.packet.dsr import (
    METHODS,
    NODE,
    TAGGED,
    VERSIONS,
    DsrBalancer,
    Method,
    Node,
    from_client,
    ip,
    tcp,
    to_node,
    udp,
)

Transport = Callable[..., Packet]

TAGS = {
    "untagged": (),
    "one": (Dot1Q(vlan=7, prio=3),),
    "the tag of the hop": (Dot1Q(vlan=9),),
    "one of a provider": (Dot1AD(vlan=8),),
    "two": (Dot1Q(vlan=8), Dot1Q(vlan=7)),
    "a provider's and one": (Dot1AD(vlan=8, dei=1), Dot1Q(vlan=7)),
}

every_method = pytest.mark.parametrize("method", METHODS, ids=lambda method: method.name)
every_version = pytest.mark.parametrize("version", VERSIONS)
every_tag = pytest.mark.parametrize("tags", TAGS.values(), ids=TAGS.keys())
every_node = pytest.mark.parametrize("node", [NODE, TAGGED], ids=["to untagged", "to tagged"])


@pytest.mark.parametrize("transport", [tcp, udp], ids=["tcp", "udp"])
@every_node
@every_tag
@every_version
@every_method
def test_the_tag_of_the_next_hop(
    dsr: DsrBalancer, method: Method, version: int, tags: tuple[Packet, ...], node: Node, transport: Transport
) -> None:
    dsr.set_owner(node)
    packet = ip(version) / transport(method) / b"data"
    dsr.public(from_client(packet, *tags)).must_be(method.verdict, to_node(method, packet, node))


@every_node
@every_tag
@every_method
def test_padding_is_forwarded(dsr: DsrBalancer, method: Method, tags: tuple[Packet, ...], node: Node) -> None:
    dsr.set_owner(node)
    packet = ip(4) / tcp(method)
    frame = bytes(from_client(packet, *tags)) + bytes(7)
    dsr.public(frame).must_be(method.verdict, to_node(method, packet, node) / Padding(bytes(7)))


@every_tag
def test_a_frame_for_no_service_keeps_its_tags(dsr: DsrBalancer, tags: tuple[Packet, ...]) -> None:
    frame = from_client(ip(4) / tcp(METHODS[0], dport=9), *tags)
    dsr.public(frame).must_be("no_service", frame)


THREE = from_client(ip(4) / tcp(METHODS[0]), Dot1Q(vlan=1), Dot1Q(vlan=2), Dot1Q(vlan=3))
CUT = {
    "three tags": (bytes(THREE), "not_ip"),
    "half a tag": (bytes(THREE)[:17], "malformed"),
    "half a second tag": (bytes(THREE)[:21], "malformed"),
    "a tag and no packet": (bytes(from_client(IP(), Dot1Q()))[:18], "malformed"),
    "something else in a VLAN": (bytes(Ether() / Dot1Q(vlan=7, type=0x88CC) / bytes(40)), "not_ip"),
}


@pytest.mark.parametrize("case", CUT)
def test_other_frames_stay_unchanged(dsr: DsrBalancer, case: str) -> None:
    frame, verdict = CUT[case]
    dsr.public(frame).must_be(verdict, frame)
