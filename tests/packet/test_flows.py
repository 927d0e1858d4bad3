"""Test listing, counting and killing flows of real sockets, and that a large table never blocks the event loop."""

import asyncio
import gc
import socket
from collections.abc import Iterator
from dataclasses import replace
from ipaddress import ip_network
from typing import Any

import pytest

from gale.dataplane.dataplane import BpfDataplane
from gale.dataplane.encoding.address import packed
from gale.dataplane.encoding.links import NO_HOP
from gale.dataplane.flows.admin import FlowAdmin
from gale.dataplane.flows.entry_state import FLAGS_SHIFT, flags, idle_timeouts_s
from gale.dataplane.flows.live_tables import FlowTables
from gale.dataplane.flows.pinned_connections import PinnedConnections
from gale.dataplane.maps import Maps
from gale.dataplane.programs.program import RETURN_ENTRIES_PER_FLOW, load
from gale.dataplane.settings import PROTOCOLS, DataplaneSettings, Listener
from gale.errors import DataplaneError
from gale.linux.bpf import jiffies
from gale.types import Flow, FlowChoice
from tests.packet.balancer import Table
from tests.packet.live import DNS, SETTINGS, WEB, datagrams, remove_node
from tests.packet.network import CLIENT, CLIENT6, PUBLIC, PUBLIC6, Network, eventually
from tests.packet.sockets import connections, expect_reset
from tests.support.loop_turns import end_slices_at_once, turns
from tests.support.timeouts import WAIT_S

ENTRIES_PER_STEP = 1_024  # At most this many entries are read in one step.
ENTRIES, EVERY_SO_MANY = 1 << 20, 16
EVERY = FlowChoice()
LARGE = DataplaneSettings(
    "lo", "lo", "10.0.0.1", None, (Listener("web", PUBLIC, 80, "tcp", 80),), 64, ENTRIES // RETURN_ENTRIES_PER_FLOW
)

pytestmark = pytest.mark.thorough("large tables")


@pytest.fixture
def net(shared_net: Network) -> Network:
    return shared_net


@pytest.fixture
def dataplane(dataplane: BpfDataplane) -> BpfDataplane:
    """Remove the flows that earlier tests have left."""
    asyncio.run(dataplane.flows.kill(EVERY))
    return dataplane


def listed(dataplane: BpfDataplane, choice: FlowChoice = EVERY, most: int = 100) -> list[Flow]:
    return asyncio.run(dataplane.flows.list_flows(choice, most))[0]


@pytest.mark.parametrize(("service", "client"), [(PUBLIC, CLIENT), (PUBLIC6, CLIENT6)])
def test_a_flow_is_listed_as_its_ends_know_it(net: Network, dataplane: BpfDataplane, service: str, client: str) -> None:
    with connections(net, service=service) as [(end, node)]:
        (flow,) = listed(dataplane)
        port = end.getsockname()[1]
        assert flow.quiet_s < WAIT_S
        assert replace(flow, quiet_s=0) == Flow(
            *(client, port, "tcp", "web", service, WEB, 1, node.getpeername()[1], "established", 0)
        )
    eventually(lambda: listed(dataplane)[0].state == "ended")


def test_flows_are_chosen_and_counted(net: Network, dataplane: BpfDataplane) -> None:
    datagrams(net, PUBLIC6, count=20, size=64)
    with connections(net) as [(client, _)]:
        port = client.getsockname()[1]
        counted = {("web", "tcp", 1, "established"): 1, ("dns", "udp", 1, "established"): 1}
        assert asyncio.run(dataplane.flows.count(EVERY)) == counted
        web = [
            FlowChoice(ip_network("198.51.100.0/24")),
            FlowChoice(ip_network(CLIENT), port),
            FlowChoice(port=port, service="web", node=1, state="established"),
        ]
        assert [[flow.service for flow in listed(dataplane, choice)] for choice in web] == [["web"]] * 3
        for clients in ("2001:db8:1::/64", "::/0"):
            assert [flow.client for flow in listed(dataplane, FlowChoice(ip_network(clients)))] == [CLIENT6]
        assert [flow.port for flow in listed(dataplane, FlowChoice(service="dns"))] == [DNS]
        none = [
            FlowChoice(ip_network("198.51.100.0/30")),
            FlowChoice(ip_network(CLIENT), port + 1),
            FlowChoice(node=2),
            FlowChoice(state="opening"),
        ]
        assert [listed(dataplane, choice) for choice in none] == [[]] * 4
        assert asyncio.run(dataplane.flows.list_flows(EVERY, 1))[1], "there is more"
        remove_node(dataplane)
        assert {flow.node for flow in listed(dataplane)} == {None}
        assert listed(dataplane, FlowChoice(node=1)) == []


@pytest.mark.parametrize("service", [PUBLIC, PUBLIC6])
def test_both_ends_of_a_flow_that_is_killed_notice_and_no_others(
    net: Network, dataplane: BpfDataplane, service: str
) -> None:
    """They notice although they only wait and send nothing."""
    with connections(net, 2, service) as ((client, node), (other, other_node)):
        assert asyncio.run(dataplane.flows.kill(FlowChoice(port=client.getsockname()[1]))) == 1
        expect_reset(client, node)
        assert [flow.client_port for flow in listed(dataplane)] == [other.getsockname()[1]]
        other.sendall(b"y")
        assert other_node.recv(1) == b"y"


def test_datagrams_of_a_flow_that_is_killed_begin_another(net: Network, dataplane: BpfDataplane) -> None:
    datagrams(net, PUBLIC, count=10, size=64)
    assert asyncio.run(dataplane.flows.kill(FlowChoice(service="dns"))) == 1
    assert listed(dataplane) == []
    assert not Table(dataplane._program.maps["flows"]).entries()
    datagrams(net, PUBLIC, count=10, size=64)
    assert len(listed(dataplane)) == 1


def test_a_flow_that_has_been_idle_for_too_long_is_listed_as_ended(net: Network, dataplane: BpfDataplane) -> None:
    """The timeouts for each protocol and state are those of bpf/flows/flow_timeout.h."""
    assert (idle_timeouts_s()["opening"], idle_timeouts_s()["established"]) == (60, 7440)
    assert (idle_timeouts_s()["unanswered"], idle_timeouts_s()["answered"]) == (30, 180)
    table = dataplane._program.maps["returns"]
    rows = [
        ("tcp", ("established",), 7_400, "established"),
        ("tcp", ("established",), 7_500, "ended"),
        ("tcp", ("established", "ended"), 0, "ended"),
        ("tcp", ("answered",), 50, "opening"),
        ("tcp", ("answered",), 70, "ended"),
        ("udp", (), 20, "opening"),
        ("udp", (), 40, "ended"),
        ("udp", ("answered",), 170, "opening"),
        ("udp", ("answered", "established"), 190, "ended"),
    ]
    for index, (protocol, names, idle, _) in enumerate(rows):
        word = sum(flags()[name] << FLAGS_SHIFT for name in ("used", *names))
        leaf = entry(table, 1 + index, word, idle)
        leaf.protocol = PROTOCOLS[protocol]
        table[index] = leaf
    states = {flow.client_port - 1: flow.state for flow in listed(dataplane)}
    assert [states[index] for index in range(len(rows))] == [row[-1] for row in rows]


def test_without_l4_there_are_no_flows(dataplane: BpfDataplane) -> None:
    direct = replace(SETTINGS, listeners=(Listener("web", PUBLIC, WEB, "tcp", WEB, "l2"),))
    program = load(direct)
    none = admin_of(FlowTables(program, Maps(program, direct), direct))
    with pytest.raises(DataplaneError, match="no service uses mode l4"):
        asyncio.run(none.list_flows(EVERY, 1))
    assert asyncio.run(none.count(EVERY)) == {}


def admin_of(tables: FlowTables) -> FlowAdmin:
    return FlowAdmin(tables, PinnedConnections(tables.program.maps, tables.maps, lambda _: 0))


@pytest.fixture(scope="module")
def full(bpf: None) -> Iterator[FlowAdmin]:
    """Provide a full table of a million entries, most of which are established flows."""
    program = load(LARGE)
    table = program.maps["returns"]
    assert table.max_entries == ENTRIES
    memory = table.mmap()
    used, established = (flags()[name] << FLAGS_SHIFT for name in ("used", "established"))
    first, rest = entry(table, 1, used), entry(table, 2, used | established)
    memory[:] = (bytes(first) + bytes(rest) * (EVERY_SO_MANY - 1)) * (ENTRIES // EVERY_SO_MANY)
    gc.collect()
    gc.freeze()  # gale-lb does this too. The collector then skips the objects that other tests have left.
    maps = Maps(program, LARGE)
    maps.set_node(1, "127.0.0.1", "", NO_HOP, NO_HOP)
    admin = admin_of(FlowTables(program, maps, LARGE))
    yield admin
    gc.unfreeze()
    admin.ender.close()


def entry(table: Any, client_port: int, word: int, quiet_s: int = 0) -> Any:
    stamp = (jiffies.now() - quiet_s * jiffies.per_second()) & 0xFFFFFFFF
    path = table.Leaf(number=1, listener=1, protocol=socket.IPPROTO_TCP, word=word | stamp)
    path.client_port = socket.htons(client_port)
    path.client.bytes[:] = packed(CLIENT)
    return path


def test_a_count_stops_when_its_programs_are_replaced(full: FlowAdmin, monkeypatch: pytest.MonkeyPatch) -> None:
    """Their maps are closed then, and the file descriptors may soon belong to something else."""
    end_slices_at_once(monkeypatch)
    old, successor = admin_of(full.tables), admin_of(full.tables)
    monkeypatch.setattr(old.ender, "start", lambda *_: None)  # Other tests need the flows of this table.

    async def replace_while_counting() -> None:
        counting = asyncio.create_task(old.count(EVERY))
        await asyncio.sleep(0)
        successor.start(old, {})
        await counting

    with pytest.raises(DataplaneError, match="were replaced"):
        asyncio.run(replace_while_counting())


@pytest.mark.release("it reads a million flows")
def test_a_million_flows_do_not_block_the_event_loop(full: FlowAdmin, monkeypatch: pytest.MonkeyPatch) -> None:
    """Once a time slice has ended, other tasks get a turn after each small part of the table."""
    end_slices_at_once(monkeypatch)
    monkeypatch.setattr("gale.dataplane.flows.admin.PAUSE_S", 0.0)
    monkeypatch.setattr("gale.runtime.runner.PAUSE_S", 0.0)
    opening, parts = ENTRIES // EVERY_SO_MANY, ENTRIES // ENTRIES_PER_STEP
    counted, taken = asyncio.run(turns(full.count(EVERY)))
    states = {state: many for (*_, state), many in counted.items()}
    assert states == {"opening": opening, "established": ENTRIES - opening}
    assert taken >= parts - 1
    (flows, more), taken = asyncio.run(turns(full.list_flows(FlowChoice(port=2), 10_000)))
    assert (len(flows), more) == (10_000, True)
    assert taken >= len(flows) // ENTRIES_PER_STEP
    killed, taken = asyncio.run(turns(full.kill(FlowChoice(state="opening"))))
    assert killed == opening
    assert taken >= parts - 1
    assert asyncio.run(full.count(EVERY)) == {("web", "tcp", 1, "established"): ENTRIES - opening}
