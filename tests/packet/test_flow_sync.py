"""Test flows that one load balancer sends to another: they continue there, with the same node and SNAT port."""

import asyncio
import struct
import time
from contextlib import closing
from dataclasses import replace
from unittest import mock

import pytest
from scapy.layers.inet import TCP
from scapy.layers.l2 import Ether

from gale.dataplane.counters import ForwardedPackets
from gale.dataplane.flows.sharing import FlowTransfer
from gale.dataplane.listening.listeners import assign_numbers
from gale.dataplane.programs.program import FLOW_WAYS
from gale.dataplane.settings import ListenerOption
from gale.errors import DataplaneError
from gale.rpc.flow_messages import flow_batch, flows_from_batch
from gale.types import SHARED_FLOW_SIZE, FlowChoice, FlowSyncMessage, SharedFlows
from tests.packet.balancer import NUMBERS, with_listeners
from tests.packet.cases import UDP4, every_tcp
from tests.packet.floating import FLOATING, SOURCE, TCP4, TCP6, SyncingBalancer, adopt, establish, flow_admin, source_of
from tests.packet.network import Network, namespace
from tests.packet.packets import NODE_A, NODE_B, SECOND_VIP, SPORT, VIP, WEB_ON_NODES, FrameBuilder
from tests.support.loop_turns import run_job

pytestmark = pytest.mark.thorough("it needs several load balancers")


every_builder = pytest.mark.parametrize("builder", [TCP4, TCP6, UDP4], ids=["TCP-IPv4", "TCP-IPv6", "UDP"])


@pytest.fixture
def first(floating_pair: tuple[SyncingBalancer, ...]) -> SyncingBalancer:
    """Provide the holder of the floating address."""
    return floating_pair[0]


@pytest.fixture
def second(floating_pair: tuple[SyncingBalancer, ...]) -> SyncingBalancer:
    return floating_pair[1]


@every_builder
def test_a_flow_continues_at_another_load_balancer(first, second, builder: FrameBuilder) -> None:
    assert first.public(builder.from_client("S")).verdict == "opened"
    assert first.exported() == [], "nobody has answered yet"
    first.forget_flows()
    establish(first, builder)
    first.set_slots(NODE_B)  # New flows would go to another node.
    second.set_slots(NODE_B)
    assert adopt(second, first.exported()) == [0]
    assert first.exported() == [], "once is enough"
    second.hold()
    reply = builder.from_node(to=source_of(builder), seq=10, ack=2)
    sent = builder.to_client(seq=10, ack=2)
    sent.src = sent.dst = "00:00:00:00:00:00"  # The kernel has to resolve the client's MAC address.
    second.private(reply).must_be("returned", sent)  # The client has not sent a packet to this load balancer yet.
    sent = second.public(builder.from_client())
    assert (sent.verdict, sent.packet) == ("forwarded", first.public(builder.from_client()).packet)
    (copy,), (original,) = second.flows.entries(), first.flows.entries()
    assert (copy.node, copy.source_port) == (original.node, original.source_port) == (NUMBERS[NODE_A], SPORT)


@pytest.mark.parametrize("everything", [False, True])
def test_a_syn_cookie_cannot_be_replayed_through_another_load_balancer(first, second, everything: bool) -> None:
    for balancer in (first, second):
        balancer.change_listeners(options=ListenerOption.PROXY_PROTOCOL)
    first.hold()
    first.public(TCP4.from_client("S", seq=99))
    first.private(TCP4.from_node("SA", to=SOURCE, seq=9, ack=100 - 28))
    first.public(TCP4.from_client(seq=100, ack=10))
    first.private(TCP4.from_node(to=SOURCE, seq=10, ack=100))
    parts = list(first.sharing.everything() if everything else first.sharing.changes())
    replay = TCP4.from_client(seq=100 - 28, ack=10)

    adopt(second, [part for part in parts if part.entries])
    assert Ether(second.public(replay).packet)[TCP].seq == 100 - 28, "without the cookie, the replay is unchanged"
    adopt(second, [flows_from_batch(flow_batch(FlowSyncMessage(part, False))).flows for part in parts])
    assert Ether(second.public(replay).packet)[TCP].seq > 100 - 28 + 3
    assert [bool(part.cookies) for part in parts if part.records][-2:] == [True, False], "cookies go before flows"


def test_the_end_of_a_flow_is_sent(first, second) -> None:
    establish(first, TCP4)
    adopt(second, first.exported())
    first.public(TCP4.from_client("R", seq=2))
    assert adopt(second, first.exported()) == [0]
    for table in (second.flows, second.returns):
        assert "ended" in table.entries()[0].flags
    assert first.exported() == first.exported(everything=True) == []
    first.idle(1)
    establish(first, TCP4)  # The same client connects again from the same port.
    assert adopt(second, first.exported()) == [0]
    for table in (second.flows, second.returns):
        assert "ended" not in table.entries()[0].flags


def test_a_late_end_spares_the_next_attempt_from_the_same_port(first, second) -> None:
    establish(first, TCP4)
    first.exported()
    first.public(TCP4.from_client("R", seq=2))
    second.hold()
    assert second.public(TCP4.from_client("S", seq=5_000)).verdict == "opened"
    adopt(second, first.exported())
    assert "ended" not in second.returns.entries()[0].flags


def test_a_late_copy_does_not_reopen_a_flow_that_has_ended_at_the_holder(first, second) -> None:
    establish(first, TCP4)
    late = first.exported()
    second.hold()
    adopt(second, late)
    second.public(TCP4.from_client("R", seq=2))
    assert adopt(second, late) == [0]
    assert "ended" in second.returns.entries()[0].flags


@every_builder
def test_a_late_copy_does_not_take_the_port_of_another_client(first, second, builder: FrameBuilder) -> None:
    """The former holder's gale-lb has stalled, and the new holder has given the same source port to somebody else."""
    establish(first, builder)
    late = first.exported()
    second.hold()
    other = "198.51.100.99"
    second.public(builder.from_client("S", client=other, seq=1))
    second.private(builder.from_node("SA", to=source_of(builder), seq=9, ack=2))
    before = second.returns.entries()
    assert adopt(second, late) == [1]
    assert [flow.client for flow in second.returns.entries()] == [flow.client for flow in before]
    reply = Ether(second.private(builder.from_node(to=source_of(builder))).packet)
    assert reply.payload.dst == before[0].client != first.returns.entries()[0].client


def test_a_late_copy_does_not_move_a_client_to_another_node(first, second) -> None:
    establish(first, TCP4)
    late = first.exported()
    second.hold()
    second.set_slots(NODE_B)
    second.public(TCP4.from_client("S", seq=1))
    second.set_flag("established")
    assert adopt(second, late) == [1]
    assert Ether(second.public(TCP4.from_client()).packet).payload.dst == NODE_B


def test_flows_of_addresses_that_do_not_float_are_not_sent(first) -> None:
    first.public(TCP4.from_client("S", to=SECOND_VIP))
    first.set_flag("established")
    assert first.exported() == first.exported(everything=True) == []


def test_a_full_sync_of_known_flows_changes_nothing(first, second) -> None:
    for port in range(1, 301):  # These need several frames.
        first.public(TCP4.from_client("S", sport=port))
    first.set_flag("established")
    parts = first.exported()
    assert sum(len(part.entries) for part in parts) == 300 * SHARED_FLOW_SIZE
    assert set(parts[0].listeners.values()) <= second.sharing.destinations()
    assert sum(adopt(second, parts)) == 0
    before = second.returns.entries()
    assert {flow.client_port for flow in before} == set(range(1, 301))
    again = first.exported(everything=True)
    assert sum(len(part.entries) for part in again) == 300 * SHARED_FLOW_SIZE
    assert sum(adopt(second, again)) == 0
    assert [flow.index for flow in second.returns.entries()] == [flow.index for flow in before]


def test_an_expired_flow_is_left_out_of_a_full_sync(first) -> None:
    establish(first, TCP4)
    first.idle(7_500)
    assert first.exported(everything=True) == []


def test_a_flow_is_refused_if_its_node_number_belongs_to_another_node(first, second) -> None:
    establish(first, TCP4)
    second.set_node(NUMBERS[NODE_A], NODE_B)
    assert adopt(second, first.exported()) == [1]
    assert second.flows.entries() == second.returns.entries() == []


def test_copies_are_killed_and_not_counted(first, second) -> None:
    establish(first, TCP4)
    adopt(second, first.exported())
    with flow_admin(first) as admin:
        assert asyncio.run(admin.count(FlowChoice())) == {("web", "tcp", 1, "established"): 1}
        assert len(asyncio.run(admin.list_flows(FlowChoice(), 10))[0]) == 1
    with flow_admin(second) as admin:
        assert asyncio.run(admin.count(FlowChoice())) == {}
        assert asyncio.run(admin.count(FlowChoice(held=frozenset({FLOATING.floating[0].name})))), "it awaits a lease"
        assert asyncio.run(admin.list_flows(FlowChoice(), 10)) == ([], False)
        assert asyncio.run(admin.kill(FlowChoice())) == admin.killed == 0
    assert second.returns.entries() == second.flows.entries() == []


def test_entries_of_the_wrong_size_are_refused(second) -> None:
    with pytest.raises(DataplaneError, match="33 bytes are not a whole number of 32-byte flows"):
        second.sharing.adopt(SharedFlows({}, bytes(33)))


def test_flows_keep_the_target_port_with_which_they_began(first, second) -> None:
    establish(first, TCP4)
    adopt(second, first.exported())
    for balancer in (first, second):
        changed, before = with_listeners(balancer.settings, target_port=99), balancer.maps.directory
        used = {entry.listener for entry in balancer.flows.entries()}
        directory = assign_numbers(changed.listeners, changed.services, before, used, floating=changed.floating_numbers)
        balancer.begin(changed, directory)
    first.hold()
    assert adopt(second, first.exported(everything=True)) == [0]
    second.hold()
    assert Ether(second.public(TCP4.from_client("A", seq=2, ack=10)).packet)[TCP].dport == WEB_ON_NODES
    assert second.private(TCP4.from_node(to=SOURCE, seq=10, ack=2)).verdict == "returned"


def test_a_received_flow_replaces_one_whose_end_was_missed(first, second) -> None:
    """This load balancer was cut off when the old flow ended. Two ports can map to the same entry of the table."""
    establish(first, TCP4)
    (index,) = first.returns.indexes()
    table, size = first.returns.map, first.returns.map.stride
    previous = table.Leaf.from_buffer_copy(first.returns.memory, index * size)
    previous.client_port = previous.source_port = 99
    second.returns.memory[index * size : (index + 1) * size] = bytes(previous)
    assert adopt(second, first.exported()) == [0]
    assert second.public(TCP4.from_client("A", seq=2, ack=10)).verdict == "forwarded"


def test_a_received_flow_evicts_one_from_a_full_set_of_stale_flows(first, second) -> None:
    establish(first, TCP4)
    adopt(second, first.exported())
    (index,) = second.flows.indexes()
    table, size = second.flows.map, second.flows.map.stride
    previous = table.Leaf.from_buffer_copy(second.flows.memory, index * size)
    second.forget_flows()
    for way in range(FLOW_WAYS):
        previous.client_port = 90 + way
        second.flows.memory[(index ^ way) * size : ((index ^ way) + 1) * size] = bytes(previous)
    assert adopt(second, first.exported(everything=True)) == [0]
    assert second.public(TCP4.from_client("A", seq=2, ack=10)).verdict == "forwarded"
    assert len(second.flows.entries()) == FLOW_WAYS


def test_a_flow_that_the_holder_no_longer_sends_has_ended(first, second) -> None:
    """The flow ended while this load balancer was disconnected."""
    for port in (SPORT, 99):
        establish(first, TCP4, port)
    adopt(second, first.exported())
    second.idle(10)
    first.forget_flows()
    establish(first, TCP4)
    adopt(second, first.exported(everything=True))
    assert sum(second.sharing.expire({"another"}, 5.0)) == 0
    assert sum(second.sharing.expire({FLOATING.floating[0].name}, 20.0)) == 0
    assert sum(second.sharing.expire({FLOATING.floating[0].name}, 5.0)) == 1
    for table in (second.flows, second.returns):
        assert {entry.client_port: "ended" in entry.flags for entry in table.entries()} == {SPORT: False, 99: True}
    second.idle(10)
    second.hold()
    assert sum(second.sharing.expire({FLOATING.floating[0].name}, 5.0)) == 0, "the holder never expires its own flows"


async def end_idle(balancer: SyncingBalancer) -> int:
    """Run one scan for idle connections, and return how many it has ended."""
    with flow_admin(balancer) as admin:
        admin.start(None, {})
        admin.ender.poll()
        await run_job(admin.ender.idle_scans)
        return admin.ender.counts["idle_timeout"]


@every_tcp
async def test_only_the_holder_ends_an_idle_connection_and_its_copies_go_with_it(
    first, second, shared_net: Network, builder: FrameBuilder
) -> None:
    for balancer in (first, second):
        balancer.set_idle_timeout(3 * 86_400)
    establish(first, builder)
    first.idle(2 * 86_400)
    assert adopt(second, first.exported(everything=True)) == [0], "it is still sent after two idle days"
    second.idle(4 * 86_400)
    with namespace(shared_net.balancer):
        assert await end_idle(first) == await end_idle(second) == 0
        second.table("leases").update(1, struct.pack("=2Q", 1 << 63, time.monotonic_ns()))
        assert await end_idle(second) == 0, "the address has only just arrived"
        second.table("leases").clear()
        first.set_idle_timeout(1)  # No lease can be older than this machine's uptime.
        assert await end_idle(first) == 1
    assert second.returns.entries()
    assert adopt(second, first.exported()) == [0]
    assert second.returns.entries() == second.flows.entries() == []


def test_each_packet_that_changes_a_flow_shows_that_a_scan_is_needed(first) -> None:
    forwarded = ForwardedPackets(first.program.maps)
    for send, packet in (
        (first.public, TCP4.from_client("S", seq=99)),
        (first.private, TCP4.from_node("SA", to=SOURCE, seq=9, ack=100)),
        (first.public, TCP4.from_client(seq=100, ack=10)),
        (first.private, TCP4.from_node("R", to=SOURCE, seq=10)),
    ):
        before = forwarded.read()
        assert forwarded.read() == before
        send(packet)
        assert forwarded.read() != before


def test_a_scan_for_changes_reads_only_the_marked_sets(first) -> None:
    sharing = FlowTransfer(first.program, lambda: first.maps.directory, [VIP])

    def changed() -> int:
        return sum(part.count for part in sharing.changes())

    assert changed() == 0
    first.public(TCP4.from_client("S"))
    first.flows.set_flag("established")  # This leaves no mark, like the programs of a previous start.
    establish(first, TCP4, SPORT + 1)
    assert changed() == 1
    with mock.patch.object(sharing, "_run") as run:
        assert changed() == 0
    run.assert_not_called()
    with mock.patch("time.monotonic_ns", return_value=time.monotonic_ns() + 60 * 10**9):
        assert changed() == 1


def test_only_the_holder_sends_flows_and_a_change_during_a_late_lease_is_sent_afterwards(first) -> None:
    establish(first, TCP4)
    first.table("leases").clear()
    assert first.exported() == first.exported(everything=True) == []
    first.hold()
    assert sum(part.count for part in first.exported()) == 1


@pytest.mark.parametrize(
    "capacity",
    [
        pytest.param(64, id="nearly full sets"),
        pytest.param(1 << 21, id="more sets than marks", marks=pytest.mark.release("its tables take 900 MB")),
    ],
)
def test_each_change_is_sent_once_from_a_table_of_any_size(bpf: None, capacity: int) -> None:
    holder = SyncingBalancer(replace(FLOATING, flows=capacity))
    with closing(holder.program):
        holder.reset()
        holder.hold()
        ports = range(20_000, 20_110)
        for port in ports:
            establish(holder, TCP4, port)
        assert sum(part.count for part in holder.exported()) == len(ports)
        assert holder.exported() == []
