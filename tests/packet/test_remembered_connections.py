"""Test that the packet path remembers the l2 and l3 connections of nodes without an agent, also while they are idle.

bpf/dsr/pinned_connections.h explains the rules.
"""

import os
from collections import Counter
from unittest.mock import Mock

import pytest

from gale.dataplane.flows.entry_state import idle_timeouts_s
from gale.dataplane.flows.pinned_connections import NEEDED_ENDED_S, NEEDED_S, REMEMBERED_S
from gale.linux.bpf import jiffies
from gale.linux.bpf.test_run import run_program
from gale.types import FlowChoice
from tests.packet.dsr import L2, NODE, OTHER, DsrBalancer, from_client, ip, tcp, udp, with_options
from tests.packet.moving_slots import NODES, THIRD, Client, MovingSlots, report

pytestmark = pytest.mark.thorough("it loads programs of its own")

LEARNING_S = 60
TIMEOUT_S = idle_timeouts_s()["established"]


@pytest.fixture
def moving(dsr: DsrBalancer) -> MovingSlots:
    """Return a load balancer on whose nodes no agent runs, and whose slots all belong to NODE."""
    moving = MovingSlots(dsr)
    moving.maps.set_unreported(frozenset(node.number for node in NODES))
    moving.assign_slots([NODE])
    return moving


def wait(moving: MovingSlots, seconds: float = LEARNING_S + 1) -> None:
    moving.advance_time(seconds)
    moving.sweep()


def entries(moving: MovingSlots) -> int:
    return len(moving.program.maps["reported"])


def counter(moving: MovingSlots) -> memoryview:
    return moving.program.maps["globals"].field("remembered").cast("q")


def flood(moving: MovingSlots, client: Client, flags: str, count: int = 3_000) -> None:
    """Send segments from random addresses."""
    frame, end = bytearray(bytes(client.packet(flags))), 30 if client.version == 4 else 38
    for _ in range(count):
        frame[end - 3 : end] = os.urandom(3)
        frame[-24:-22] = os.urandom(2)  # This is the source port.
        run_program(moving.program.public_fd, bytes(frame))


def test_an_idle_connection_keeps_its_node_through_moves_and_a_restart(moving: MovingSlots, client: Client) -> None:
    moving.connect(client)
    moving.assign_slots([OTHER])
    wait(moving)
    moving.restart([THIRD])
    wait(moving, TIMEOUT_S - 2 * LEARNING_S)
    assert moving.moved() == 1
    assert moving.dsr.public(client.packet()).verdict == "stayed"
    assert len(moving.program.maps["strays"]) == 1, "other load balancers learn of it from its pin"
    wait(moving, TIMEOUT_S - LEARNING_S)
    assert moving.node_for(client.packet()) is NODE
    assert moving.maps.verify() == ()


def test_nodes_with_an_agent_and_datagrams_leave_no_entries(moving: MovingSlots, client: Client) -> None:
    for _ in range(3):
        moving.node_for(from_client(ip(client.version) / udp(client.method)))
    moving.maps.set_unreported(frozenset({OTHER.number}))
    moving.connect(client)
    assert entries(moving) == 0


def test_a_connection_from_another_load_balancer_needs_two_segments(moving: MovingSlots, client: Client) -> None:
    for expected in (0, 1):
        moving.node_for(from_client(with_options(client.version) / tcp(client.method)))  # It takes the full path.
        assert entries(moving) == expected


@pytest.mark.parametrize("flags", ["FA", "R"])
def test_an_ended_connection_is_deleted_at_once_and_stays_so(moving: MovingSlots, client: Client, flags: str) -> None:
    for _ in range(2):
        moving.connect(client)
        assert (entries(moving), counter(moving)[0]) == (1, 1)
        for last in (flags, "A", "A", "A"):
            moving.node_for(client.packet(last))
        assert (entries(moving), counter(moving)[0]) == (0, 0)


def test_the_last_segments_in_a_moved_slot_still_reach_their_node(moving: MovingSlots, client: Client) -> None:
    moving.move_slots(NODE, OTHER, client)
    wait(moving)
    for flags in ("FA", "A"):
        assert moving.node_for(client.packet(flags)) is NODE
        moving.program.maps["strays"].clear()
        wait(moving, NEEDED_ENDED_S - 5)
    wait(moving, 10)
    assert (entries(moving), moving.moved()) == (0, 0)


@pytest.mark.parametrize(("is_crowded", "kept_s"), [(False, TIMEOUT_S), (True, NEEDED_S)])
def test_a_vanished_client_is_forgotten(moving: MovingSlots, client: Client, is_crowded: bool, kept_s: int) -> None:
    moving.move_slots(NODE, OTHER, client)
    for seconds, left in ((kept_s - 10, 1), (20, 0)):
        counter(moving)[0] += is_crowded * moving.program.maps["reported"].max_entries // 4
        wait(moving, seconds)
        assert (entries(moving), counter(moving)[0], moving.moved()) == (left, left, left)


def test_a_port_that_is_used_again_belongs_to_the_new_connection(moving: MovingSlots, client: Client) -> None:
    moving.move_slots(NODE, OTHER, client)
    wait(moving)
    assert moving.node_for(client.syn(123_456)) is OTHER
    assert moving.node_for(client.packet()) is OTHER
    moving.program.maps["strays"].clear()
    moving.assign_slots([THIRD])
    wait(moving)
    assert moving.node_for(client.packet()) is OTHER


def test_a_spoofed_syn_and_reset_in_a_moved_slot_change_nothing(moving: MovingSlots, client: Client) -> None:
    forged = Client(client.method, client.version, client.port)
    moving.move_slots(NODE, OTHER, client)
    wait(moving)
    moving.node_for(forged.syn(1 << 30))
    moving.node_for(forged.packet("R", ahead=1 << 30))
    wait(moving)
    assert moving.node_for(client.packet()) is NODE


@pytest.mark.parametrize("flags", ["S", "A", "R"])
def test_a_flood_adds_and_evicts_nothing(moving: MovingSlots, client: Client, flags: str) -> None:
    """While slots learn, a larger flood evicts all pins, which the test imitates."""
    moving.connect(client)
    flood(moving, client, flags)
    assert len(moving.program.maps["strays"]) == 0
    moving.assign_slots([OTHER])
    flood(moving, client, flags)
    young = Client(client.method, client.version, 40001)
    moving.connect(young)
    moving.program.maps["strays"].clear()
    assert (moving.node_for(young.packet()), entries(moving)) == (OTHER, 2)
    wait(moving)
    assert moving.node_for(client.packet()) is NODE


def test_a_full_table_keeps_its_connections_and_leaves_room_for_agents(moving: MovingSlots, client: Client) -> None:
    late, reported = (Client(client.method, client.version, port) for port in (40001, 40002))
    counter(moving)[0] = moving.program.maps["reported"].max_entries // 2 - 1
    moving.move_slots(NODE, OTHER, client, late)
    report(moving, THIRD, reported)
    assert entries(moving) == 2
    assert moving.node_for(late.packet()) is NODE, "the learning period still pins it"
    wait(moving)
    assert [moving.node_for(peer.packet()) for peer in (client, late, reported)] == [NODE, NODE, THIRD]


def test_an_agents_report_replaces_an_entry_and_is_left_alone(moving: MovingSlots, client: Client) -> None:
    moving.move_slots(NODE, OTHER, client)
    wait(moving)
    report(moving, THIRD, client)
    assert moving.node_for(client.packet("FA")) is THIRD
    wait(moving, 2 * TIMEOUT_S)
    assert moving.node_for(client.packet()) is THIRD


def test_only_the_connections_of_a_member_that_must_lose_them_end(moving: MovingSlots, client: Client) -> None:
    doomed = Client(client.method, client.version, 40001)
    moving.move_slots(NODE, OTHER, client)
    moving.connect(doomed)
    wait(moving)
    moving.assign_slots([THIRD])
    moving.pinned.request_sweep = Mock()
    moving.pinned.release_slots(client.method.name, OTHER.number)
    moving.pinned.reported.failed = {client.method.name: {OTHER.number}}
    moving.advance_time(1)
    moving.node_for(doomed.packet())
    moving.pinned.request_sweep.assert_called_once()
    moving.sweep()
    assert [moving.node_for(peer.packet()) for peer in (client, doomed)] == [NODE, THIRD]


def test_a_dead_nodes_connections_go_to_the_owner_at_once(moving: MovingSlots, client: Client) -> None:
    moving.move_slots(NODE, OTHER, client)
    moving.maps.clear_node(NODE.number)
    assert moving.node_for(client.packet()) is OTHER


def test_a_drain_counts_each_connection_once_until_it_ends_or_is_long_idle(moving: MovingSlots) -> None:
    def open_connections() -> int:
        choice = FlowChoice(node=NODE.number, state="established")
        return sum(moving.pinned.count(choice, jiffies.now()), Counter()).total()

    _, active, closed = clients = [Client(L2, 4, port) for port in range(40000, 40003)]
    moving.move_slots(NODE, OTHER, *clients)
    moving.node_for(active.packet())
    assert open_connections() == 3
    moving.node_for(closed.packet("FA"))
    wait(moving, REMEMBERED_S - 10)
    moving.node_for(active.packet())
    assert open_connections() == 2
    wait(moving, 20)
    assert open_connections() == 1
