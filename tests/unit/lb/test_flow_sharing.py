"""Tests flow synchronisation: when a load balancer has received enough, and in which order flows are sent."""

import asyncio
from collections.abc import Iterator
from contextlib import aclosing, closing
from dataclasses import replace

import pytest

from gale.clock import SystemClock
from gale.core.floating.flow_sharing import (
    INITIAL_SYNC_TIMEOUT_MS,
    SyncProgress,
    flow_sync_peers,
    poll_pause_s,
    why_flows_incomplete,
)
from gale.core.shared_config import FloatingAddress, SharedConfig
from gale.core.state import ClusterState, LoadBalancer
from gale.errors import DataplaneError
from gale.lb.floating import flow_sender
from gale.lb.floating.flow_receiver import PINNED_PER_PART, split_batch
from gale.lb.floating.flow_sender import FlowSender, PeerQueue
from gale.lb.floating.flow_sharing import FlowExchange
from gale.types import SHARED_FLOW_SIZE, SHARED_PINNED_SIZE, SharedFlows
from tests.fakes import MemorySharing
from tests.timeouts import WAIT_S, eventually

A, B, ME = "192.168.1.2:9090", "192.168.1.3:9090", "192.168.1.4:9090"
IN_PROGRESS, COMPLETE, SILENT = SyncProgress.IN_PROGRESS, SyncProgress.COMPLETE, SyncProgress.SILENT


@pytest.mark.parametrize(
    ("holders", "progress", "missing"),
    [
        ((A,), {A: COMPLETE, B: IN_PROGRESS}, ""),  # B holds nothing
        ((A,), {A: IN_PROGRESS, B: COMPLETE}, A),
        ((A, B), {A: IN_PROGRESS, B: IN_PROGRESS}, f"{A}, {B}"),
        ((A, B), {A: IN_PROGRESS, B: SILENT}, ""),  # somebody must take B's address
        ((A, B), {A: IN_PROGRESS}, ""),  # B is dead
        ((A, ""), {A: IN_PROGRESS}, ""),  # nobody has the second address yet
        ((A, ME), {A: IN_PROGRESS}, ""),  # this one holds an address itself
        ((), {A: IN_PROGRESS}, ""),
    ],
)
def test_a_load_balancer_waits_for_flows_only_while_every_address_has_a_holder_that_answers(
    holders: tuple[str, ...], progress: dict[str, SyncProgress], missing: str
) -> None:
    expected = f"it has not received all flows from {missing} yet" if missing else ""
    assert why_flows_incomplete(holders, progress, INITIAL_SYNC_TIMEOUT_MS - 1) == expected
    assert why_flows_incomplete(holders, progress, INITIAL_SYNC_TIMEOUT_MS) == ""


def test_flows_are_received_from_every_load_balancer_that_may_hold_an_address() -> None:
    floating = SharedConfig(floating=(FloatingAddress(("203.0.113.10",), ("192.168.1.110",)),))

    def known(address: str, shared: SharedConfig = floating, alive: bool = True) -> LoadBalancer:
        return LoadBalancer(address, f"api of {address}", "0.3.0", shared, alive)

    load_balancers = {A: known(A), B: known(B, alive=False), "C": known("C", SharedConfig()), ME: known(ME)}
    assert flow_sync_peers(ClusterState(load_balancers=load_balancers), ME) == {A: f"api of {A}"}


async def test_all_flows_are_received_again_after_the_programs_are_replaced() -> None:
    """The last flows before the switch go to the tables of the old programs, after those have been copied."""
    shared = SharedConfig(floating=(FloatingAddress(("203.0.113.10",), ("192.168.1.110",)),))
    state = ClusterState(load_balancers={A: LoadBalancer(A, "api of A", "0.3.0", shared, True)})
    holders_flows, tables = MemorySharing(), [MemorySharing()]
    holders_flows.open(7)
    holder = FlowExchange(A, lambda: holders_flows, lambda: (), SystemClock())
    follower = FlowExchange(ME, lambda: tables[-1], lambda: (), SystemClock(), lambda api: holder.stream(ME))
    with closing(holder), closing(follower):
        for _ in range(2):
            follower.step(state, set(), serves=False)
            await eventually(lambda: 7 in tables[-1].adopted)
            tables.append(MemorySharing())


async def test_flows_that_an_interrupted_poll_has_lost_are_sent_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    flows = MemorySharing()

    def interrupted() -> Iterator[SharedFlows]:
        monkeypatch.undo()
        flows.own.add(7)  # The flow exists, but no later poll returns it.
        yield changes()
        raise DataplaneError("gale_export cannot be run: Interrupted system call")

    with closing(FlowSender(lambda: flows, lambda: False)) as sender:
        sender.serves = True
        async with asyncio.timeout(WAIT_S), aclosing(sender.stream(A)) as messages:
            while not (await anext(messages)).complete:
                pass
            monkeypatch.setattr(flows, "changes", interrupted)
            while numbers((await anext(messages)).flows) != [7]:
                pass


def test_polling_for_changes_takes_at_most_three_percent_of_a_cpu() -> None:
    assert poll_pause_s(0.0) == 0.05
    assert 1.0 / (1.0 + poll_pause_s(1.0)) == pytest.approx(0.03)


def numbers(flows: SharedFlows) -> list[int]:
    entries = flows.entries
    return [int.from_bytes(entries[at : at + SHARED_FLOW_SIZE], "little") for at in range(0, len(entries), 32)]


def sent_flows(queue: PeerQueue, sharing: MemorySharing) -> Iterator[int]:
    """Yield the flows that a peer gets until the pass over all flows is complete."""
    while True:
        if flows := numbers(queue.take()):
            yield from flows
        elif queue.complete:
            return
        else:
            queue.read_next_step(sharing)


@pytest.fixture
def sharing(monkeypatch: pytest.MonkeyPatch) -> MemorySharing:
    monkeypatch.setattr(flow_sender, "MESSAGE_FLOWS", MemorySharing.PART)
    monkeypatch.setattr("gale.runner.SLICE_S", 60.0)  # also on a machine that stalls
    monkeypatch.setattr(flow_sender, "LATE_S", 0.0)
    sharing = MemorySharing()
    sharing.open(*range(300))
    return sharing


def changes(*flows: int) -> SharedFlows:
    return SharedFlows(MemorySharing.LISTENERS, b"".join(flow.to_bytes(SHARED_FLOW_SIZE, "little") for flow in flows))


def test_a_change_is_sent_after_what_the_pass_has_already_read(sharing: MemorySharing) -> None:
    queue = PeerQueue()
    queue.read_next_step(sharing)  # the first hundred
    assert queue.put(changes(5))
    assert list(sent_flows(queue, sharing)) == [*range(100), 5, *range(100, 300)]
    assert queue.behind == 0


def test_an_overflowing_queue_is_dropped_and_all_flows_are_sent_again(
    sharing: MemorySharing, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(flow_sender, "WAITING_MAX", 150)
    queue = PeerQueue()
    assert len(list(sent_flows(queue, sharing))) == 300
    assert queue.put(changes(*range(100)))
    assert queue.behind == 100
    assert not queue.put(changes(*range(100)))
    assert queue.behind == 300
    assert list(sent_flows(queue, sharing)) == list(range(300))


def test_later_passes_are_slow_and_end_in_time(sharing: MemorySharing) -> None:
    queue = PeerQueue()
    steps = 0
    while not queue.complete:
        assert queue.due_in_s() == 0
        queue.read_next_step(sharing)
        queue.take()
        steps += 1
    assert queue.due_in_s() == pytest.approx(flow_sender.RESYNC_S / steps, abs=5)


def test_connections_of_all_modes_share_messages() -> None:
    strays, sources = bytes(SHARED_PINNED_SIZE) * 300, {1: b"a source"}
    queue, renumbered = PeerQueue(), SharedFlows({}, b"", {1: b"another"}, strays)
    parts = SharedFlows({}, b"", strays=strays), replace(changes(1), sources=sources), renumbered
    assert all(queue.put(part) for part in parts)
    assert queue.take() == SharedFlows(MemorySharing.LISTENERS, changes(1).entries, sources, strays)
    assert queue.take() == renumbered


def test_pinned_connections_are_inserted_a_few_at_a_time() -> None:
    """Each of them takes several system calls."""
    batch = replace(changes(1), strays=b"".join(number.to_bytes(SHARED_PINNED_SIZE) for number in range(300)))
    first, *rest = split_batch(batch)
    assert first == changes(1)
    assert b"".join(part.strays for part in rest) == batch.strays
    assert max(part.count for part in rest) == PINNED_PER_PART


def test_flows_are_sent_with_the_listener_numbers_that_they_were_read_with(sharing: MemorySharing) -> None:
    queue, renumbered = PeerQueue(), {1: ("203.0.113.11", 80, "tcp")}
    queue.put(changes(1))
    queue.put(SharedFlows(renumbered, changes(2).entries))
    assert [queue.take(), queue.take()] == [changes(1), SharedFlows(renumbered, changes(2).entries)]
