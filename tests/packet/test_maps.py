"""Test that a plan's writes reach the maps, slot tables change atomically, and foreign writes are repaired."""

import itertools
import random
import socket
import struct

import pytest

from gale.core.forwarding.plan import ClearNode, SetNode, SetSlots, Write, plan
from gale.core.forwarding.view import Addresses, View
from gale.dataplane.balancing.slot_moves import FlaggedSlotTable
from gale.dataplane.balancing.slot_pages import SlotPages
from gale.dataplane.encoding.address import unpacked
from gale.dataplane.encoding.links import NO_HOP, PUBLIC_LINK, Hop
from gale.dataplane.maps import Maps, read_nodes
from gale.errors import DataplaneError
from tests.packet.balancer import LO, SETTINGS, SLOTS, Balancer
from tests.packet.packets import NODE_A, NODE_B
from tests.support.fakes import after

ALL_OF = {number: struct.pack("=H", number) * SLOTS for number in (1, 2)}
NODE_A6 = "fd00::a"
HOP = Hop(bytes(range(12)), PUBLIC_LINK, 0x123, 1500, True)


@pytest.fixture
def maps(balancer: Balancer) -> Maps:
    """Provide maps that hold nothing but what the settings say."""
    for name in ("nodes", "active", "links", "directory", "handovers"):
        balancer.program.maps[name].clear()
    return Maps(balancer.program, SETTINGS)


@pytest.fixture
def held(loaded: Balancer, maps: Maps) -> "Held":
    return Held(loaded)


class Held:
    """Held reads what the kernel's maps hold."""

    def __init__(self, loaded: Balancer) -> None:
        self.maps = loaded.program.maps

    def address(self, number: int) -> str:
        return socket.inet_ntoa(struct.pack("=I", self.maps["nodes"][number].address))

    def view(self) -> View:
        """Return the first few nodes that have an address, and each service's active slot table."""
        entries = {number: self.maps["nodes"][number] for number in range(8)}
        nodes = {
            number: Addresses(
                self.address(number), unpacked(bytes(entry.address6)) if any(entry.address6.bytes) else ""
            )
            for number, entry in entries.items()
            if entry.address
        }
        return View(
            nodes=nodes,
            slots={
                service: SlotPages(self.maps).read(self.in_use(number)).owners
                for number, service in enumerate(SETTINGS.services)
            },
        )

    def in_use(self, service: int) -> int:
        return int(self.maps["active"][service].value)


def perform(maps: Maps, write: Write) -> None:
    match write:
        case SetNode(number, address, address6):
            maps.set_node(number, address, address6, HOP, NO_HOP)
        case SetSlots(service, owners):
            maps.slots.assign(service, owners)
        case ClearNode(number):
            maps.clear_node(number)


def test_every_write_of_a_plan_is_read_back(maps: Maps, held: Held) -> None:
    def view(nodes: dict[int, Addresses], owners: bytes) -> View:
        return View(nodes=nodes, slots=dict.fromkeys(SETTINGS.services, owners))

    empty = view({}, bytes(2 * SLOTS))
    for service, owners in empty.slots.items():
        maps.slots.assign(service, owners)
    views = [
        empty,
        view({1: Addresses(NODE_A)}, ALL_OF[1]),
        view({1: Addresses(NODE_A, NODE_A6), 2: Addresses(NODE_B)}, ALL_OF[2]),
        view({2: Addresses(NODE_A)}, ALL_OF[2]),
        empty,
    ]
    expected = held.view()
    assert expected == empty
    for old, new in itertools.pairwise(views):
        for write in plan(old, new):
            expected = after(expected, write)
            perform(maps, write)
            assert held.view() == expected
    assert maps.verify() == ()


def test_a_hop_is_written_as_the_packet_path_reads_it(maps: Maps, held: Held) -> None:
    maps.set_node(5, NODE_A, NODE_A6, HOP, Hop(bytes(12), 2, 0, 1400, False))
    entry = held.maps["nodes"][5]
    assert bytes(entry.hop4.macs) == bytes(range(12))
    assert (entry.hop4.link, entry.hop4.mtu, entry.hop4.on_link) == (PUBLIC_LINK, 1500, 1)
    assert bytes(entry.hop4)[14:16] == b"\x01\x23", "in the order of the packet"
    assert (entry.hop6.link, entry.hop6.mtu, entry.hop6.on_link) == (2, 1400, 0)


def test_the_table_in_use_is_never_written(maps: Maps, held: Held) -> None:
    """This holds however often the table is replaced, and other services' tables stay as they are."""
    for service in SETTINGS.services:
        maps.slots.assign(service, bytes(2 * SLOTS))
    for _ in range(100):
        service = random.choice(SETTINGS.services)
        number = SETTINGS.services.index(service)
        used = held.in_use(number)
        before = SlotPages(held.maps).read(used).owners
        others = {other: held.in_use(other) for other in range(len(SETTINGS.services)) if other != number}
        maps.slots.assign(service, random.randbytes(2 * SLOTS))
        assert held.in_use(number) != used
        assert SlotPages(held.maps).read(used).owners == before
        assert all(held.in_use(other) == table for other, table in others.items())


@pytest.mark.parametrize(
    ("write", "complaint"),
    [
        (SetSlots("web", ALL_OF[1][:-2]), "63 slots of web: must be a power of two, at most 64"),
        (SetNode(1 << 16, NODE_A), "map nodes, entry 65536"),
        (ClearNode(1 << 16), "map nodes, entry 65536"),
    ],
)
def test_a_refused_write_changes_nothing(maps: Maps, held: Held, write: Write, complaint: str) -> None:
    perform(maps, SetNode(1, NODE_A))
    perform(maps, SetSlots("web", ALL_OF[1]))
    before = held.view()
    with pytest.raises(DataplaneError, match=complaint):
        perform(maps, write)
    assert held.view() == before
    assert maps.verify() == ()


def test_a_nodes_generation_changes_when_its_number_goes_to_another_node(maps: Maps, held: Held) -> None:
    """The generation stays while the number stands for the same node, even if the node is removed and added again."""

    def generation(address: str, address6: str = "") -> int:
        maps.set_node(1, address, address6, HOP, NO_HOP)
        assert held.maps["nodes"][1].birth == maps.generation(1)
        return maps.generation(1)

    assert generation(NODE_A) == 0
    assert generation(NODE_A, NODE_A6) == 0, "it has gained an IPv6 address"
    assert generation(NODE_A) == 0
    maps.clear_node(1)
    assert held.maps["nodes"][1].birth == 0
    assert generation(NODE_A, NODE_A6) == 0, "it came back"
    assert generation(NODE_A, "fd00::b") == 1, "another node by its IPv6 address"
    assert generation(NODE_B) == 2
    maps.clear_node(1)
    assert held.maps["nodes"][1].birth == 2
    assert maps.has_node(1, 2) is False
    assert generation(NODE_A) == 3
    assert maps.has_node(1, 3) is True
    assert maps.has_node(1, 2) is False


def test_generations_wrap_around(maps: Maps) -> None:
    for number in range(300):
        maps.set_node(1, (NODE_A, NODE_B)[number % 2], "", HOP, NO_HOP)
    assert maps.generation(1) == 299 % 256


def test_generations_outlive_gale_lb(loaded: Balancer, maps: Maps, held: Held) -> None:
    for address in (NODE_A, NODE_B, NODE_A):
        maps.set_node(1, address, NODE_A6, HOP, NO_HOP)
    maps.set_node(2, NODE_A, "", HOP, NO_HOP)
    maps.set_node(2, NODE_B, "", HOP, NO_HOP)
    maps.clear_node(2)
    before = read_nodes(held.maps["nodes"])
    assert (before[1].generation, unpacked(before[1].address), unpacked(before[1].address6)) == (2, NODE_A, NODE_A6)
    held.maps["nodes"].clear()
    again = Maps(loaded.program, SETTINGS, previous_nodes=before)
    assert held.maps["nodes"][1].birth == 2
    again.set_node(1, NODE_A, "", HOP, NO_HOP)
    assert again.generation(1) == 2
    again.set_node(2, NODE_B, "", HOP, NO_HOP)
    assert again.generation(2) == 2, "the number's previous node is unknown, so it counts as another"


def test_foreign_writes_are_found_and_repaired(maps: Maps, held: Held) -> None:
    perform(maps, SetNode(1, NODE_A))
    for service in SETTINGS.services:
        perform(maps, SetSlots(service, ALL_OF[1]))
    before = {name: held.maps[name].read() for name in ("nodes", "active", "directory")}
    assert maps.verify() == ()
    assert held.maps["links"].lookup(PUBLIC_LINK) == struct.pack("=i", LO), "the public interface has a fixed index"

    leaf = held.maps["nodes"][1]
    leaf.birth, leaf.hop4.mtu = 9, 100
    held.maps["nodes"][1] = leaf
    held.maps["nodes"].update(7, bytes([1]) * 64)
    held.maps["active"].update(0, 3)
    directory = bytearray(held.maps["directory"].lookup(0) or b"")
    directory[7] = 7
    held.maps["directory"].update(0, bytes(directory))
    held.maps["links"].delete(PUBLIC_LINK)
    held.maps["links"].update(9, LO)
    in_use = held.in_use(1)
    SlotPages(held.maps).write(in_use, FlaggedSlotTable.of(ALL_OF[1][:-4] + b"\7\0\7\0"))

    differences = maps.verify()
    assert [line.split(":")[0] for line in differences] == [
        "map directory, entry 0",
        "map nodes, entry 1",
        "map nodes, entry 7",
        "map active, entry 0",
        "map links, entry 1",
        "map links, entry 9",
        f"service {SETTINGS.services[1]}",
    ]
    assert "birth 09 instead of nothing" in differences[1]
    assert differences[4] == "map links, entry 1: nothing instead of 01000000"
    assert differences[6].endswith(": 2 of 64 slots name another node than they should")
    assert {name: held.maps[name].read() for name in before} == before
    assert maps.verify() == ()


def test_only_the_first_of_many_differences_are_reported(maps: Maps, held: Held) -> None:
    held.maps["nodes"].update_many({number: bytes([1]) * 64 for number in range(1, 101)})
    differences = maps.verify()
    assert len(differences) == 21
    assert differences[-1] == "map nodes: and 80 more entries"
    assert maps.verify() == ()


def test_a_thousand_nodes_are_all_written(maps: Maps) -> None:
    maps.slots.assign("web", struct.pack(f"={SLOTS}H", *(1 + slot % 1000 for slot in range(SLOTS))))
    for number in range(1, 1001):
        maps.set_node(number, NODE_A, NODE_A6, HOP, HOP)
    assert maps.verify() == ()
