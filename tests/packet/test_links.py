"""Test reading interfaces from netlink, and assigning their indexes in the map of links."""

import struct
from typing import Any

import pytest

from gale.dataplane.encoding.links import LINKS, NO_LINK, PUBLIC_LINK, LinkSlots
from gale.dataplane.next_hops.resolver import Resolver
from gale.linux.netlink.cards import XdpFeatures
from gale.linux.netlink.client import NetlinkReply, NetlinkRequest, NetlinkSocket
from gale.linux.netlink.interfaces import EgressInterface, read_egress_interfaces
from gale.linux.netlink.messages import attribute, attributes, messages

MAC = bytes.fromhex("020000000001")
UP = 1 | 1 << 16


class Kernel:
    """A Kernel is a fake netlink peer. `links` maps an interface's index to its flags and attributes."""

    def __init__(self, links: dict[int, tuple[int, dict[int, bytes]]]) -> None:
        self._links = links

    def ask_all(self, questions: list[NetlinkRequest]) -> list[NetlinkReply]:
        return [self._answer(struct.unpack("=xxxxi8x", question.head)[0]) for question in questions]

    def _answer(self, index: int) -> NetlinkReply:
        if index not in self._links:
            return NetlinkReply(19)
        flags, link_attributes = self._links[index]
        return NetlinkReply(0, struct.pack("=xxHiIxxxx", 1, index, flags), link_attributes)


def vlan(number: int, protocol: bytes = b"\x81\x00") -> bytes:
    """Return the IFLA_LINKINFO attribute of a VLAN interface."""
    data = attribute(1, struct.pack("=H", number)) + attribute(5, protocol)
    return attribute(1, b"vlan\0") + attribute(2 | 1 << 15, data)


def names(name: str, mac: bytes = MAC, mtu: int = 1500, **more: bytes) -> dict[int, bytes]:
    others = {"link": 5, "info": 18}
    return {1: mac, 3: name.encode() + b"\0", 4: struct.pack("=I", mtu)} | {others[key]: more[key] for key in more}


LINKS_THERE: dict[int, tuple[int, dict[int, bytes]]] = {
    2: (UP, names("eth0", bytes(5) + b"\x02")),
    3: (UP, names("eth0.7", mtu=1496, link=struct.pack("=I", 2), info=vlan(7))),
    4: (UP, names("eth0.8", link=struct.pack("=I", 2), info=vlan(8, b"\x88\xa8"))),
    5: (UP, names("eth0.7.9", link=struct.pack("=I", 3), info=vlan(9))),
    6: (1, names("eth1")),
    7: (UP, names("can0", mac=b"")),
    8: (UP, names("eth2", link=struct.pack("=I", 40), info=attribute(1, b"veth\0"))),
}


@pytest.fixture
def facts() -> dict[int, EgressInterface]:
    kernel: Any = Kernel(LINKS_THERE)
    return read_egress_interfaces(kernel, XdpFeatures(), [*LINKS_THERE, 99])


def test_only_a_vlan_leads_out_of_an_interface_below(facts: dict[int, EgressInterface]) -> None:
    assert (facts[3].parent, facts[3].vlan, facts[3].mtu, facts[3].mac) == (2, 7, 1496, MAC)
    assert (facts[2].parent, facts[2].vlan) == (0, 0)
    assert facts[8].parent == 0, "the other end of a veth is not below it"
    assert 99 not in facts, "that interface is gone"


@pytest.mark.parametrize(
    ("index", "reason"),
    [
        (3, ""),
        (4, ""),
        (5, ""),
        (6, "eth1 is down"),
        (7, "can0 is not an Ethernet interface"),
    ],
)
def test_an_unusable_interface_has_a_reason(facts: dict[int, EgressInterface], index: int, reason: str) -> None:
    link = facts[index]
    assert Resolver().why_unusable(link, facts[link.parent] if link.parent else link) == reason


def test_indexes_are_assigned_once_and_reclaimed_from_removed_interfaces() -> None:
    written, gone = dict[int, int](), set[int]()
    link_slots = LinkSlots(100, lambda slot, index: written.update({slot: index}), lambda index: index not in gone)
    assert link_slots.slot_of(100) == PUBLIC_LINK
    assigned = [link_slots.slot_of(index) for index in range(1, LINKS - 1)]
    assert sorted(assigned) == list(range(PUBLIC_LINK + 1, LINKS))
    assert written == dict(zip(assigned, range(1, LINKS - 1), strict=True))
    assert link_slots.slot_of(1) == assigned[0]
    assert link_slots.slot_of(200) == NO_LINK
    gone |= {7, 100}
    assert link_slots.slot_of(200) == assigned[6]
    assert written[assigned[6]] == 200
    assert link_slots.slot_of(201) == NO_LINK


def test_attributes_survive_packing_and_parsing() -> None:
    packed = attribute(1, b"a") + attribute(2 | 1 << 15, attribute(3, b"four"))
    assert attributes(packed)[1] == b"a"
    assert attributes(attributes(packed)[2]) == {3: b"four"}


def test_parsing_stops_at_a_truncated_datagram() -> None:
    message = struct.pack("=IHHII", 20, 16, 0, 0, 0) + b"four"
    assert [(parsed.kind, parsed.begin, parsed.end) for parsed in messages(message * 2)] == [(16, 16, 20), (16, 36, 40)]
    assert [(parsed.begin, parsed.end) for parsed in messages(message + bytes(16))] == [(16, 20)]
    assert [(parsed.begin, parsed.end) for parsed in messages(message[:18])] == [(16, 18)]


def test_late_replies_to_other_requests_are_skipped() -> None:
    kernel = NetlinkSocket()
    loopback = NetlinkRequest(18, struct.pack("=xxHiIxxxx", 0, 1, 0), {})
    kernel._kernel.sendto(struct.pack("=IHHII", 32, 18, 1, 77, 0) + loopback.head, (0, 0))
    (reply,) = kernel.ask(loopback)
    assert reply.attributes[3] == b"lo\0"
    kernel.close()
