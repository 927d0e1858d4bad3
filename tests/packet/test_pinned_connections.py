"""Connections of l2 and l3 stay with their node when their slot moves; new ones go to the owner
(bpf/pinned_connections.h)."""

import struct
from collections import Counter
from typing import Any

import pytest

from gale.dataplane.flows.pinned_connections import FORGOTTEN_S, SETTLED_S, Row
from gale.dataplane.slot_moves import MovedSlots
from gale.dataplane.slot_pages import SlotPages
from gale.linux.bpf import jiffies
from gale.types import FlowChoice
from tests.packet.dsr import L2, L3_4, L3_6, METHODS, NODE, OTHER, SLOTS, DsrBalancer, Method
from tests.packet.moving_slots import THIRD, Client, MovingSlots

LEARNING_S = 60


@pytest.fixture
def moving(dsr: DsrBalancer) -> MovingSlots:
    return MovingSlots(dsr)


@pytest.fixture(params=[(L2, 4), (L3_6, 6)], ids=["l2 IPv4", "l3 IPv6"])
def client(request: pytest.FixtureRequest) -> Client:
    method, version = request.param
    return Client(method, version, 40000)


def opened(moving: MovingSlots, client: Client, number: int = 999) -> None:
    moving.node_for(client.syn(number))
    moving.node_for(client.packet())


def test_a_connection_stays_when_its_slot_moves(moving: MovingSlots, client: Client) -> None:
    moving.assign_slots([NODE])
    opened(moving, client)
    moving.assign_slots([OTHER])
    assert moving.dsr.public(client.packet()).verdict == "stayed"
    for seconds in (1, 30, LEARNING_S, 600):
        moving.advance_time(seconds)
        assert moving.node_for(client.packet()) is NODE


def test_a_new_one_goes_to_the_owner(moving: MovingSlots, client: Client) -> None:
    moving.assign_slots([NODE])
    moving.assign_slots([OTHER])
    assert moving.dsr.public(client.syn(999)).verdict == client.method.verdict
    for seconds in (0, 30, LEARNING_S, 600):
        moving.advance_time(seconds)
        assert moving.node_for(client.packet()) is OTHER


def test_what_is_quiet_for_too_long_goes_to_the_owner(moving: MovingSlots, client: Client) -> None:
    moving.assign_slots([NODE])
    opened(moving, client)
    moving.assign_slots([OTHER])
    moving.advance_time(LEARNING_S - 10)
    assert moving.node_for(client.packet()) is NODE
    moving.reset()
    moving.assign_slots([NODE])
    moving.assign_slots([OTHER])
    moving.advance_time(LEARNING_S + 1)
    assert moving.node_for(client.packet()) is OTHER


def test_a_dead_nodes_connections_go_to_the_owner(moving: MovingSlots, client: Client) -> None:
    """Also those that are known to be its own; and if another node gets its number."""
    known = Client(client.method, client.version, 40001)
    moving.assign_slots([NODE])
    moving.assign_slots([OTHER])
    assert moving.node_for(known.packet()) is NODE
    moving.maps.clear_node(NODE.number)
    assert moving.node_for(client.packet()) is OTHER
    assert moving.node_for(known.packet()) is OTHER
    moving.set_node(NODE)
    assert moving.node_for(known.packet()) is NODE, "it was the network's fault"
    moving.maps.set_node(NODE.number, "10.0.0.99", "", NODE.hop4, NODE.hop6)
    assert moving.node_for(known.packet()) is OTHER


def test_a_port_that_is_used_again(moving: MovingSlots, client: Client) -> None:
    for wait_s in (0, LEARNING_S + 1):
        moving.reset()
        moving.assign_slots([NODE])
        opened(moving, client)
        moving.assign_slots([OTHER])
        assert moving.node_for(client.packet("FA")) is NODE
        moving.advance_time(wait_s)
        assert moving.node_for(client.syn(123_456)) is OTHER
        assert moving.node_for(client.packet()) is OTHER
        moving.advance_time(LEARNING_S + 1)
        assert moving.node_for(client.packet()) is OTHER


def test_a_syn_in_somebody_elses_name(moving: MovingSlots, client: Client) -> None:
    """It goes to the owner, and moves no connection, whether that is known yet or not, and whatever time it is."""
    forged = Client(client.method, client.version, client.port)
    moving.assign_slots([NODE])
    opened(moving, client)
    moving.assign_slots([OTHER])
    for seconds in (0, 30, LEARNING_S):
        moving.advance_time(seconds)
        for number in (1 << 20, 1 << 30, 3 << 30):
            assert moving.node_for(forged.syn(number)) is OTHER
            assert moving.node_for(client.packet()) is NODE


def test_what_goes_on_behind_a_lost_packet(moving: MovingSlots, client: Client) -> None:
    moving.assign_slots([NODE])
    opened(moving, client)
    moving.assign_slots([OTHER])
    moving.node_for(client.packet())
    moving.node_for(client.syn(0xFFFFFFF0))
    assert moving.node_for(client.packet(ahead=3000)) is OTHER
    assert moving.node_for(client.packet(ahead=1 << 20)) is OTHER


def test_a_late_packet_of_what_was_before(moving: MovingSlots, client: Client) -> None:
    before = Client(client.method, client.version, client.port, client.number)
    moving.assign_slots([NODE])
    moving.assign_slots([OTHER])
    moving.node_for(client.syn(123_456))
    assert moving.node_for(before.packet()) is NODE
    assert moving.node_for(client.packet()) is OTHER


def test_slots_that_move_again(moving: MovingSlots, client: Client) -> None:
    """While they learn, the first owner's connections that nobody has seen yet are still known as that."""
    second, third = (Client(client.method, client.version, port) for port in (40001, 40002))
    moving.assign_slots([NODE])
    opened(moving, client)
    moving.assign_slots([OTHER])
    opened(moving, second)
    moving.advance_time(10)
    moving.assign_slots([THIRD])
    opened(moving, third)
    moving.advance_time(10)
    moving.assign_slots([NODE])
    for seconds in (0, LEARNING_S - 25, LEARNING_S, 1):
        moving.advance_time(seconds)
        assert [moving.node_for(peer.packet()) for peer in (client, second, third)] == [NODE, OTHER, THIRD]
    moving.assign_slots([OTHER])
    assert [moving.node_for(peer.packet()) for peer in (client, second, third)] == [NODE, OTHER, THIRD]


def test_the_only_node_drains(moving: MovingSlots, client: Client) -> None:
    moving.assign_slots([NODE])
    opened(moving, client)
    moving.assign_slots([None])
    assert moving.node_for(client.packet()) is NODE
    assert moving.dsr.public(client.syn(5)).verdict == "no_node"


def test_a_slot_that_had_no_owner_is_not_asked_twice(moving: MovingSlots) -> None:
    moving.assign_slots([None])
    moving.assign_slots([NODE])
    assert moving.moved() == 0


def test_a_restart_knows_what_was(moving: MovingSlots, client: Client) -> None:
    """Also of slots that move while there is no gale-lb."""
    second = Client(client.method, client.version, 40001)
    moving.assign_slots([NODE])
    opened(moving, client)
    moving.assign_slots([OTHER])
    opened(moving, second)
    assert moving.node_for(client.packet()) is NODE
    moving.restart([THIRD])
    assert moving.maps.verify() == ()
    for seconds in (0, 30, LEARNING_S):
        moving.advance_time(seconds)
        assert moving.node_for(client.packet()) is NODE
        assert moving.node_for(second.packet()) is OTHER
    assert moving.node_for(client.syn(7)) is THIRD


def test_flags_are_taken_away(moving: MovingSlots, client: Client) -> None:
    """As soon as no connection needs them; what is known from before them counts no more."""
    moving.assign_slots([NODE])
    opened(moving, client)
    moving.assign_slots([OTHER])
    moving.node_for(client.packet())
    moving.sweep()
    assert moving.moved() == SLOTS * len(METHODS), "they learn; flows of l4 have tables"
    moving.advance_time(LEARNING_S + 1)
    moving.sweep()
    assert moving.moved() == 1, "the slot of the connection"
    moving.advance_time(15 * 60)
    moving.sweep()
    assert moving.moved() == 0
    assert moving.node_for(client.packet()) is OTHER
    moving.assign_slots([THIRD])
    assert moving.node_for(client.packet()) is OTHER


def test_entries_that_are_of_no_use_are_deleted(moving: MovingSlots, client: Client) -> None:
    """Those of slots without a flag; and in others what was quiet for a day."""
    silent = Client(client.method, client.version, 40001)
    moving.assign_slots([NODE])
    opened(moving, client)
    moving.assign_slots([OTHER])
    for peer in (client, silent):
        assert moving.node_for(peer.packet()) is NODE
    moving.advance_time(LEARNING_S + 1)
    for _ in range(25):
        assert moving.node_for(client.packet()) is NODE
        moving.sweep()
        moving.advance_time(3600)
    assert len(moving.program.maps["strays"]) == 1
    for _ in range(2):
        moving.sweep()
    assert len(moving.program.maps["strays"]) == 0


def test_a_connection_stays_for_longer_than_stamps_can_be_compared(moving: MovingSlots, client: Client) -> None:
    """Its slot keeps its flag meanwhile. The whole range is gone through, once and a half."""
    moving.assign_slots([NODE])
    opened(moving, client)
    moving.assign_slots([OTHER])
    turn_s = (1 << 25) / jiffies.per_second()
    for _ in range(192):
        for _ in range(1 + int(turn_s // (FORGOTTEN_S - 3600))):
            assert moving.node_for(client.packet()) is NODE
            moving.advance_time(min(turn_s, FORGOTTEN_S - 3600))
        assert moving.node_for(client.packet()) is NODE
        moving.sweep()
    assert moving.moved() == 1


def test_an_entry_of_long_ago_is_none_of_a_later_flag(moving: MovingSlots, client: Client) -> None:
    moving.assign_slots([NODE])
    opened(moving, client)
    moving.assign_slots([OTHER])
    assert moving.node_for(client.packet()) is NODE
    moving.advance_time(20 * 60)
    for _ in range(2):
        moving.sweep()
    moving.advance_time((3 << 30) / jiffies.per_second())
    moving.assign_slots([THIRD])
    assert moving.node_for(client.packet()) is OTHER


def test_slots_whose_connections_have_ended(moving: MovingSlots, client: Client) -> None:
    moving.assign_slots([NODE])
    moving.assign_slots([OTHER])
    moving.node_for(client.packet())
    moving.node_for(client.packet("R"))
    moving.advance_time(LEARNING_S + 1)
    moving.sweep()
    assert moving.moved() == 0


@pytest.mark.parametrize(("method", "version"), [(L2, 4), (L3_4, 6)])
def test_what_a_draining_node_still_has(moving: MovingSlots, method: Method, version: int) -> None:
    clients = [Client(method, version, port) for port in range(40000, 40010)]
    moving.assign_slots([NODE])
    for client in clients:
        opened(moving, client)
    moving.assign_slots([OTHER])
    assert not moving.pinned.settled(NODE.number)
    for client in clients:
        moving.node_for(client.packet())
    clients[0].number += 4
    moving.node_for(clients[0].packet("FA"))
    moving.node_for(clients[1].packet("R"))
    moving.advance_time(SETTLED_S + 0.1)
    assert moving.pinned.settled(NODE.number)
    assert count(moving) == {
        (method.name, "tcp", NODE.number, "established"): 8,
        (method.name, "tcp", NODE.number, "ended"): 2,
    }
    assert count(moving, state="ended") == {(method.name, "tcp", NODE.number, "ended"): 2}
    assert not count(moving, port=1)
    assert not count(moving, service="l4")
    moving.advance_time(LEARNING_S)
    assert count(moving) == {(method.name, "tcp", NODE.number, "ended"): 10}


def test_what_others_write_is_found_and_mended(moving: MovingSlots) -> None:
    moving.assign_slots([NODE])
    moving.assign_slots([OTHER])
    maps, table = moving.program.maps, moving.maps.slots.tables[L2.name]
    pages, index = SlotPages(maps), maps["active"][moving.directory.numbers[L2.name]].value
    pages.write(index, MovedSlots.of(struct.pack("=H", OTHER.number) * SLOTS))
    assert moving.maps.verify() == (f"service {L2.name}: {SLOTS} slots have a wrong flag for having moved",)
    maps["slot_moves"].delete(index >> 16)
    assert moving.maps.verify() == (f"service {L2.name}: the records of moved slots differ from those written",)
    assert moving.maps.verify() == ()
    pages.write(index, MovedSlots(struct.pack("=H", NODE.number) * SLOTS, table.moves))
    assert moving.maps.verify() == (f"service {L2.name}: {SLOTS} of {SLOTS} slots name another node than they should",)


def count(moving: MovingSlots, **choice: Any) -> Counter[Row]:
    """Of the node that had the slots."""
    return sum(moving.pinned.count(FlowChoice(node=NODE.number, **choice), jiffies.now()), Counter())
