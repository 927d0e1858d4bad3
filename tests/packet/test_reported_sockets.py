"""Tests that the packet path keeps the l2 and l3 connections that agents report, and that agents find them."""

import socket
import struct
from contextlib import ExitStack
from dataclasses import replace

import pytest

from gale.core.flows.sockets import RECORD, slot_hash
from gale.dataplane.encoding.address import packed
from gale.dataplane.flows.pinned_connections import FORGOTTEN_S
from gale.linux.bpf import jiffies
from gale.linux.netlink.connections import accepted_connections
from gale.types import FlowChoice
from tests.packet.dsr import NODE, OTHER, VIP6, Node
from tests.packet.moving_slots import SESSION, THIRD, Client, MovingSlots, key_of, report
from tests.packet.network import namespace, namespaces, run, wait_until_usable
from tests.packet.oracle.slots import client_hash
from tests.packet.packets import VIP

pytestmark = pytest.mark.thorough("it loads programs of its own")

A_WEEK_S = 7 * 24 * 3600


def test_an_agent_reports_exactly_the_connections_that_would_go_to_another_node(moving: MovingSlots, client: Client):
    moving.assign_slots([NODE, OTHER, OTHER, NODE, THIRD])
    clients = [replace(client, port=port) for port in range(40000, 40100)]
    elsewhere = {key_of(each) for each in clients if moving.node_for(each.packet()) is not NODE}
    assert 30 < len(elsewhere) < 90
    assert {key for key, _ in RECORD.iter_unpack(report(moving, NODE, *clients))} == elsewhere
    assert {moving.node_for(each.packet()) for each in clients} == {NODE}, "it needs no history of the slots"
    assert slot_hash(key_of(client), affinity=True) == client_hash(key_of(client)[:16]) & 0xFFFF


def test_an_idle_connection_stays_until_its_socket_is_gone(moving: MovingSlots, client: Client):
    moving.move_slots(NODE, OTHER)
    records = report(moving, NODE, client)
    for owner in (OTHER, THIRD):
        moving.assign_slots([owner])
        for _ in range(2):
            moving.advance_time(A_WEEK_S)
            moving.sweep()
        assert moving.moved() == 1
        assert not any(moving.pinned.count(FlowChoice(), jiffies.now())), "no packet of it has come here lately"
        assert moving.node_for(client.packet()) is NODE
        assert sum(rows.total() for rows in moving.pinned.count(FlowChoice(), jiffies.now())) == 1
    moving.pinned.reported.remove(NODE.number, records)
    assert moving.node_for(client.packet()) is THIRD
    moving.sweep()
    assert moving.moved() == 0


def test_after_the_report_a_connection_from_another_load_balancer_goes_to_the_owner(
    moving: MovingSlots, client: Client
):
    old, young = client, replace(client, port=40001)
    moving.move_slots(NODE, OTHER)
    report(moving, NODE, old)
    assert (moving.node_for(old.packet()), moving.node_for(young.packet())) == (NODE, OTHER)


def test_a_node_that_gets_a_slot_back_reports_it_while_it_is_learning(moving: MovingSlots, client: Client):
    moving.move_slots(NODE, OTHER)
    records = report(moving, NODE, client)
    moving.assign_slots([NODE])
    assert report(moving, NODE, client) == records
    assert moving.node_for(client.packet()) is NODE
    report(moving, OTHER)
    assert not report(moving, NODE, client)


def test_a_new_connection_from_a_reported_port_goes_to_the_owner_but_a_forged_syn_moves_none(moving, client):
    moving.assign_slots([OTHER])
    report(moving, NODE, client)
    assert moving.node_for(replace(client).syn(5_000_000)) is OTHER
    assert moving.node_for(client.packet()) is NODE
    assert moving.node_for(client.syn(9_000_000)) is OTHER
    assert [moving.node_for(client.packet()) for _ in range(2)] == [OTHER, OTHER]


@pytest.mark.parametrize("first", [NODE, OTHER], ids=["dead first", "live first"])
def test_a_dead_socket_of_a_returning_server_takes_no_live_connection(moving: MovingSlots, client: Client, first: Node):
    moving.move_slots(OTHER, NODE)
    table, record = moving.pinned.reported, RECORD.pack(key_of(client), slot_hash(key_of(client), affinity=False))
    for node in (first, OTHER if first is NODE else NODE):
        table.add(node.number, SESSION, record)
    table.remove(NODE.number, record)
    moving.advance_time(120)
    assert moving.node_for(client.packet()) is OTHER


def test_a_sweep_deletes_what_no_agent_will_withdraw(moving: MovingSlots, client: Client):
    ended, still_open, of_removed = (replace(client, port=port) for port in (40000, 40001, 40002))
    table = moving.pinned.reported
    moving.assign_slots([OTHER])
    report(moving, NODE, ended, still_open)
    report(moving, THIRD, of_removed)
    report(moving, NODE, still_open, session=SESSION + 1)
    moving.maps.clear_node(THIRD.number)
    moving.sweep()
    assert [moving.node_for(each.packet()) for each in (ended, still_open, of_removed)] == [OTHER, NODE, OTHER]
    table.sessions.clear()
    for idle_s, entries in ((3600, 1), (FORGOTTEN_S, 0)):
        moving.advance_time(idle_s)
        moving.sweep()
        assert len(table.table) == entries


def test_a_failed_member_takes_no_connection_of_another_node_with_it(moving: MovingSlots, client: Client):
    of_failed = replace(client, port=40001)
    moving.move_slots(NODE, OTHER)
    report(moving, NODE, client)
    moving.assign_slots([THIRD])
    assert moving.node_for(of_failed.packet()) is OTHER
    moving.advance_time(1)
    moving.pinned.release_slots(client.method.name, OTHER.number)
    assert (moving.node_for(client.packet()), moving.node_for(of_failed.packet())) == (NODE, THIRD)


@pytest.mark.parametrize(("address", "listen"), [(VIP, "0.0.0.0"), (VIP, "::"), (VIP6, "::")])
@pytest.mark.parametrize("published", [False, True], ids=["directly", "published"])
def test_a_scan_finds_open_connections_and_no_ended_ones(bpf: None, address: str, listen: str, published: bool):
    """A published port is translated to another one, as it is for a container, so no socket has the service's port."""
    with namespaces("sockets") as (name,), namespace(name), ExitStack() as stack:
        run("ip", "address", "add", address, "dev", "lo", "nodad")
        wait_until_usable(address)
        if published:
            run("nft", "table inet t { chain o { type nat hook output priority -100; tcp dport 80 dnat to :8080; }; }")
        options = {"family": socket.AF_INET6, "dualstack_ipv6": True} if listen == "::" else {}
        server = stack.enter_context(socket.create_server((listen, 8080 if published else 80), **options))
        ends = []
        for _ in range(3):
            client = stack.enter_context(socket.create_connection((address, 80)))
            ends.append((client.getsockname()[1], client, stack.enter_context(server.accept()[0])))
        (idle, *_), (half_closed, _, accepted), (_, closing, closed) = ends
        accepted.shutdown(socket.SHUT_WR)
        closed.close()
        closing.close()
        found = accepted_connections({packed(address) + (80).to_bytes(2)})
    assert found.keys == {2 * packed(address) + struct.pack("!HH", port, 80) for port in (idle, half_closed)}
    assert found.listening == (set() if published else {packed(address) + (80).to_bytes(2)})
