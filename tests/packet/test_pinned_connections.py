"""Test that l2 and l3 connections keep their node when their slot moves, and new ones go to the slot's owner.

bpf/dsr/pinned_connections.h explains the rules.
"""

import struct
from collections import Counter
from typing import Any

import pytest

from gale.dataplane.balancing.slot_moves import FlaggedSlotTable
from gale.dataplane.balancing.slot_pages import SlotPages
from gale.dataplane.flows.pinned_connections import FORGOTTEN_S, SETTLED_S, Row
from gale.linux.bpf import jiffies
from gale.types import FlowChoice
from tests.packet.dsr import L2, L3_4, METHODS, NODE, OTHER, SLOTS, Method
from tests.packet.moving_slots import THIRD, Client, MovingSlots

pytestmark = pytest.mark.thorough("it loads programs of its own")

LEARNING_S = 60


def test_a_connection_stays_when_its_slot_moves_and_a_new_one_goes_to_the_owner(moving: MovingSlots, client: Client):
    new = Client(client.method, client.version, 40001)
    moving.move_slots(NODE, OTHER, client)
    assert moving.dsr.public(client.packet()).verdict == "stayed"
    assert moving.dsr.public(new.syn(999)).verdict == client.method.verdict
    for seconds in (0, 1, 30, LEARNING_S, 600):
        moving.advance_time(seconds)
        assert (moving.node_for(client.packet()), moving.node_for(new.packet())) == (NODE, OTHER)


@pytest.mark.parametrize(("idle_s", "node"), [(LEARNING_S - 10, NODE), (LEARNING_S + 1, OTHER)])
def test_a_connection_must_send_while_its_slot_learns(moving: MovingSlots, client: Client, idle_s: int, node) -> None:
    moving.move_slots(NODE, OTHER, client)
    moving.advance_time(idle_s)
    assert moving.node_for(client.packet()) is node


def test_a_dead_nodes_connections_go_to_the_owner(moving: MovingSlots, client: Client) -> None:
    """This includes connections that are pinned to it, also if another node gets its number."""
    pinned = Client(client.method, client.version, 40001)
    moving.move_slots(NODE, OTHER)
    assert moving.node_for(pinned.packet()) is NODE
    moving.maps.clear_node(NODE.number)
    assert moving.node_for(client.packet()) is OTHER
    assert moving.node_for(pinned.packet()) is OTHER
    moving.set_node(NODE)
    assert moving.node_for(pinned.packet()) is NODE, "the same node is back"
    moving.maps.set_node(NODE.number, "10.0.0.99", "", NODE.hop4, NODE.hop6)
    assert moving.node_for(pinned.packet()) is OTHER


@pytest.mark.parametrize("wait_s", [0, LEARNING_S + 1])
def test_a_port_that_is_used_again(moving: MovingSlots, client: Client, wait_s: int) -> None:
    moving.move_slots(NODE, OTHER, client)
    assert moving.node_for(client.packet("FA")) is NODE
    moving.advance_time(wait_s)
    assert moving.node_for(client.syn(123_456)) is OTHER
    assert moving.node_for(client.packet()) is OTHER
    moving.advance_time(LEARNING_S + 1)
    assert moving.node_for(client.packet()) is OTHER


@pytest.mark.parametrize("port_was_pinned", [False, True])
def test_a_client_can_reset_a_stale_socket_on_the_owner(
    moving: MovingSlots, client: Client, port_was_pinned: bool
) -> None:
    """An owner that still has a socket for the client's port answers the SYN with an ACK for the old connection.

    The client replies with a RST that has the old connection's number. Its SYN is accepted only after that RST.
    """
    moving.move_slots(NODE, OTHER)
    if port_was_pinned:
        assert moving.node_for(client.packet("FA")) is NODE
        moving.advance_time(LEARNING_S + 1)
    reset = client.packet("R")
    assert moving.node_for(client.syn(1 << 30)) is OTHER
    assert moving.node_for(reset) is OTHER
    assert moving.node_for(client.syn(1 << 30)) is OTHER
    assert moving.node_for(client.packet()) is OTHER


def test_a_spoofed_syn_and_reset_move_no_connection(moving: MovingSlots, client: Client) -> None:
    """The real client can also still abort its connection, which it does with a RST that has the ACK flag."""
    forged = Client(client.method, client.version, client.port)
    moving.move_slots(NODE, OTHER)
    assert moving.node_for(client.packet()) is NODE
    moving.node_for(forged.syn(1 << 30))
    moving.node_for(forged.packet("R", ahead=1 << 30))
    assert moving.node_for(client.packet()) is NODE
    assert moving.node_for(client.packet("RA")) is NODE


def test_a_spoofed_syn_moves_no_connection(moving: MovingSlots, client: Client) -> None:
    """The SYN goes to the owner. The connection stays, whether or not it is pinned yet and the slot still learns."""
    forged = Client(client.method, client.version, client.port)
    moving.move_slots(NODE, OTHER, client)
    for seconds in (0, 30, LEARNING_S):
        moving.advance_time(seconds)
        for number in (1 << 20, 1 << 30, 3 << 30):
            assert moving.node_for(forged.syn(number)) is OTHER
            assert moving.node_for(client.packet()) is NODE


def test_a_new_connection_is_recognised_after_a_lost_packet(moving: MovingSlots, client: Client) -> None:
    moving.move_slots(NODE, OTHER, client)
    moving.node_for(client.packet())
    moving.node_for(client.syn(0xFFFFFFF0))
    assert moving.node_for(client.packet(ahead=3000)) is OTHER
    assert moving.node_for(client.packet(ahead=1 << 20)) is OTHER


def test_a_late_packet_of_the_previous_connection(moving: MovingSlots, client: Client) -> None:
    previous = Client(client.method, client.version, client.port, client.number)
    moving.move_slots(NODE, OTHER)
    moving.node_for(client.syn(123_456))
    assert moving.node_for(previous.packet()) is NODE
    assert moving.node_for(client.packet()) is OTHER


def test_slots_that_move_again(moving: MovingSlots, client: Client) -> None:
    """While a slot learns, connections that have not been seen yet still count as its first owner's."""
    second, third = (Client(client.method, client.version, port) for port in (40001, 40002))
    moving.move_slots(NODE, OTHER, client)
    moving.connect(second)
    moving.advance_time(10)
    moving.assign_slots([THIRD])
    moving.connect(third)
    moving.advance_time(10)
    moving.assign_slots([NODE])
    for seconds in (0, LEARNING_S - 25, LEARNING_S, 1):
        moving.advance_time(seconds)
        assert [moving.node_for(peer.packet()) for peer in (client, second, third)] == [NODE, OTHER, THIRD]
    moving.assign_slots([OTHER])
    assert [moving.node_for(peer.packet()) for peer in (client, second, third)] == [NODE, OTHER, THIRD]


def test_the_only_node_drains(moving: MovingSlots, client: Client) -> None:
    moving.move_slots(NODE, None, client)
    assert moving.node_for(client.packet()) is NODE
    assert moving.dsr.public(client.syn(5)).verdict == "no_node"


def test_pinned_connections_survive_a_restart(moving: MovingSlots, client: Client) -> None:
    """They also do for slots that move while gale-lb is not running."""
    second = Client(client.method, client.version, 40001)
    moving.move_slots(NODE, OTHER, client)
    moving.connect(second)
    assert moving.node_for(client.packet()) is NODE
    moving.restart([THIRD])
    assert moving.maps.verify() == ()
    for seconds in (0, 30, LEARNING_S):
        moving.advance_time(seconds)
        assert moving.node_for(client.packet()) is NODE
        assert moving.node_for(second.packet()) is OTHER
    assert moving.node_for(client.syn(7)) is THIRD


def test_moved_flags_are_cleared(moving: MovingSlots, client: Client) -> None:
    """A flag is cleared as soon as no connection needs it. Entries from before a later flag are ignored."""
    moving.move_slots(NODE, OTHER, client)
    moving.node_for(client.packet())
    moving.sweep()
    assert moving.moved() == SLOTS * len(METHODS), "all slots of l2 and l3 learn; l4 has flow tables instead"
    moving.advance_time(LEARNING_S + 1)
    moving.sweep()
    assert moving.moved() == 1, "the slot of the connection"
    moving.advance_time(15 * 60)
    moving.sweep()
    assert moving.moved() == 0
    assert moving.node_for(client.packet()) is OTHER
    moving.assign_slots([THIRD])
    assert moving.node_for(client.packet()) is OTHER


def test_useless_entries_are_deleted(moving: MovingSlots, client: Client) -> None:
    """These are the entries of slots without a flag, and entries that have been idle for a day."""
    silent = Client(client.method, client.version, 40001)
    moving.move_slots(NODE, OTHER, client)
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


@pytest.mark.release
def test_a_connection_stays_pinned_while_timestamps_wrap_around(moving: MovingSlots, client: Client) -> None:
    """Its slot keeps its flag throughout. The timestamps go through their whole range one and a half times."""
    moving.move_slots(NODE, OTHER, client)
    turn_s = (1 << 25) / jiffies.per_second()
    for _ in range(192):
        for _ in range(1 + int(turn_s // (FORGOTTEN_S - 3600))):
            assert moving.node_for(client.packet()) is NODE
            moving.advance_time(min(turn_s, FORGOTTEN_S - 3600))
        assert moving.node_for(client.packet()) is NODE
        moving.sweep()
    assert moving.moved() == 1


def test_an_old_entry_does_not_apply_to_a_later_move(moving: MovingSlots, client: Client) -> None:
    moving.move_slots(NODE, OTHER, client)
    assert moving.node_for(client.packet()) is NODE
    moving.advance_time(20 * 60)
    for _ in range(2):
        moving.sweep()
    moving.advance_time((3 << 30) / jiffies.per_second())
    moving.assign_slots([THIRD])
    assert moving.node_for(client.packet()) is OTHER


def test_slots_whose_connections_have_ended(moving: MovingSlots, client: Client) -> None:
    moving.move_slots(NODE, OTHER)
    moving.node_for(client.packet())
    moving.node_for(client.packet("R"))
    moving.advance_time(LEARNING_S + 1)
    moving.sweep()
    assert moving.moved() == 0


@pytest.mark.parametrize(("method", "version"), [(L2, 4), (L3_4, 6)])
def test_the_connections_of_a_draining_node_are_counted(moving: MovingSlots, method: Method, version: int) -> None:
    clients = [Client(method, version, port) for port in range(40000, 40010)]
    moving.move_slots(NODE, OTHER, *clients)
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


def test_foreign_writes_are_found_and_repaired(moving: MovingSlots) -> None:
    moving.move_slots(NODE, OTHER)
    maps, table = moving.program.maps, moving.maps.slots.tables[L2.name]
    pages, index = SlotPages(maps), maps["active"][moving.directory.numbers[L2.name]].value
    pages.write(index, FlaggedSlotTable.of(struct.pack("=H", OTHER.number) * SLOTS))
    assert moving.maps.verify() == (f"service {L2.name}: {SLOTS} slots have a wrong flag for having moved",)
    maps["slot_moves"].delete(index >> 16)
    assert moving.maps.verify() == (f"service {L2.name}: the records of moved slots differ from those written",)
    assert moving.maps.verify() == ()
    pages.write(index, FlaggedSlotTable(struct.pack("=H", NODE.number) * SLOTS, table.moves))
    assert moving.maps.verify() == (f"service {L2.name}: {SLOTS} of {SLOTS} slots name another node than they should",)


def count(moving: MovingSlots, **choice: Any) -> Counter[Row]:
    """Count the pinned connections of NODE, which is the slots' previous owner."""
    return sum(moving.pinned.count(FlowChoice(node=NODE.number, **choice), jiffies.now()), Counter())
