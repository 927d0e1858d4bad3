"""Test that a frame leaves with the VLAN tag of its next hop, whatever tags it arrived with."""

import pytest
from scapy.layers.l2 import Dot1AD, Dot1Q
from scapy.packet import Packet

from tests.packet.dsr import NODE, TAGGED, DsrBalancer, Kind, Node, each_kind, from_client, to_node

TAGS = {
    "untagged": (),
    "one": (Dot1Q(vlan=7, prio=3),),
    "the tag of the hop": (Dot1Q(vlan=9),),
    "one of a provider": (Dot1AD(vlan=8),),
    "two": (Dot1Q(vlan=8), Dot1Q(vlan=7)),
    "a provider's and one": (Dot1AD(vlan=8, dei=1), Dot1Q(vlan=7)),
}

every_tag = pytest.mark.parametrize("tags", TAGS.values(), ids=TAGS.keys())


@each_kind()
@every_tag
@pytest.mark.parametrize("node", [NODE, TAGGED], ids=["to untagged", "to tagged"])
def test_the_tag_of_the_next_hop(dsr: DsrBalancer, kind: Kind, tags: tuple[Packet, ...], node: Node) -> None:
    dsr.set_owner(node)
    method, packet = kind.method, kind.packet() / b"data"
    frame, expected = from_client(packet, *tags), to_node(method, packet, node)
    dsr.public(frame).must_be(method.verdict, expected)
    dsr.public(bytes(frame) + bytes(7)).must_be(method.verdict, bytes(expected) + bytes(7))  # Padding is forwarded.
