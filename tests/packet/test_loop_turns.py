"""Tests that no background work keeps the event loop long enough to endanger the leases of floating addresses.

The load balancer has the largest number of floating addresses and a full table of flows. All work that goes through
that table runs at the same time.
"""

import asyncio
import gc
import socket
from collections.abc import Iterator
from contextlib import aclosing, closing
from dataclasses import replace

import pytest

from gale.core.changes.validation import FLOATING_MAX
from gale.core.config.shared_config import FloatingAddress
from gale.core.flows.flow_rules import FlowRules
from gale.dataplane.dataplane import BpfDataplane
from gale.dataplane.encoding.address import packed
from gale.dataplane.flows.entry_state import FLAGS_SHIFT, flags
from gale.dataplane.programs.program import RETURN_ENTRIES_PER_FLOW
from gale.dataplane.settings import Listener
from gale.lb.floating.flow_sharing import FlowExchange
from gale.linux.bpf import jiffies
from gale.runtime import runner
from gale.runtime.clock import SystemClock
from gale.types import FlowChoice, MirrorToken
from tests.packet import floating
from tests.packet.live import SETTINGS, SLOTS, WEB, WEB_ON_NODES, loaded
from tests.packet.network import CLIENT, Network
from tests.packet.two_balancers import FOR_EVER_MS
from tests.support.fakes import ManualClock
from tests.support.loop_turns import longest_turn_s, run_job

pytestmark = [pytest.mark.thorough("large tables"), pytest.mark.timeout(240)]

LONGEST_TURN_S = 0.15
"""A lease lasts about 400 ms. The longest turn usually takes a third of this limit."""

FLOATING = tuple(FloatingAddress((f"198.51.100.{100 + n}",), (f"10.0.0.{100 + n}",)) for n in range(FLOATING_MAX))
HELD, ELSEWHERE = FLOATING[: FLOATING_MAX // 2], FLOATING[FLOATING_MAX // 2 :]
LARGE = replace(
    SETTINGS,
    listeners=tuple(Listener("web", address.public[0], WEB, "tcp", WEB_ON_NODES) for address in FLOATING),
    floating=FLOATING,
    secret=b"known to all load balancers",
    flows=1 << 18,
)


@pytest.fixture
def dataplane(net: Network) -> Iterator[BpfDataplane]:
    with closing(loaded(net, LARGE)) as dataplane:
        gc.collect()
        gc.freeze()  # as in gale-lb, so that a collection does not go through the objects of other tests
        yield dataplane
        gc.unfreeze()


def fill(dataplane: BpfDataplane) -> int:
    """Fill the table of return paths with opening flows, evenly for all listeners, and return their number."""
    table = dataplane.flows.tables.program.maps["returns"]
    word = flags()["used"] << FLAGS_SHIFT | jiffies.now() & 0xFFFFFFFF
    pattern = b""
    for listener in dataplane.directory.entries:
        path = table.Leaf(number=1, listener=listener, protocol=socket.IPPROTO_TCP, word=word)
        path.client_port = socket.htons(listener)
        path.client.bytes[:] = packed(CLIENT)
        pattern += bytes(path)
    table.mmap()[:] = pattern * (table.max_entries // FLOATING_MAX)
    return table.max_entries


async def all_background_work(dataplane: BpfDataplane, flows: int) -> None:
    exchange = FlowExchange("me", lambda: dataplane.sharing, lambda: (), SystemClock())

    async def send_all_flows() -> None:
        async with aclosing(exchange.stream("10.0.0.2:9090", MirrorToken())) as messages:
            async for message in messages:
                if message.complete:
                    return

    for index in range(len(HELD)):
        dataplane.serve_address(index, FOR_EVER_MS)
    dataplane.refresh_neighbours()
    dataplane.flows.follow(FlowRules())
    counted, killed, *_ = await asyncio.gather(
        dataplane.flows.count(FlowChoice()),
        dataplane.flows.kill(FlowChoice(port=1)),
        send_all_flows(),
        exchange._expire(frozenset((address.name, 0) for address in ELSEWHERE), 0.0),
        runner.run_steps(dataplane.connection_counts.recount({0: b"\1\0" * SLOTS})),
    )
    exchange.close()
    assert killed == flows // FLOATING_MAX
    assert flows // 2 - killed <= sum(counted.values()) <= flows // 2
    await run_job(dataplane.flows.ender.scans)


async def measure(dataplane: BpfDataplane) -> float:
    dataplane.attach()
    try:
        _, longest_s = await longest_turn_s(all_background_work(dataplane, fill(dataplane)))
    finally:
        dataplane.maintenance.close()  # while its event loop is still open
    return longest_s


def test_no_turn_of_the_loop_comes_near_the_length_of_a_lease(dataplane: BpfDataplane) -> None:
    assert asyncio.run(measure(dataplane)) < LONGEST_TURN_S


@pytest.mark.release("it fills large tables")
def test_the_same_work_would_take_longer_without_slices(
    dataplane: BpfDataplane, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This shows that the table is large enough for the other test to notice work that does not yield."""
    monkeypatch.setattr(runner, "SLICE_S", 3_600.0)
    assert asyncio.run(measure(dataplane)) > LONGEST_TURN_S


async def test_expiring_the_flows_of_64_addresses_leaves_time_for_their_leases(bpf: None) -> None:
    """The table has a million entries. All are old flows of the last address, and must expire in a single pass."""
    entry_count = 1 << 20
    addresses = *FLOATING[1:], *floating.FLOATING.floating
    settings = replace(floating.FLOATING, floating=addresses, flows=entry_count // RETURN_ENTRIES_PER_FLOW)
    balancer = floating.SyncingBalancer(settings)
    table, entries = balancer.program.maps["returns"], balancer.maps.directory.entries
    listener = next(number for number, entry in entries.items() if entry.floating == len(settings.floating))
    established = (flags()["used"] | flags()["established"]) << FLAGS_SHIFT
    old = table.Leaf(listener=listener, word=established | (jiffies.now() - jiffies.ticks(100)) & 0xFFFFFFFF)
    old.protocol = 6  # UDP copies expire by themselves.
    table.mmap()[:] = bytes(old) * entry_count
    exchange = FlowExchange("10.0.0.1:9090", lambda: balancer.sharing, frozenset, ManualClock())
    held = frozenset((address.name, 1) for address in settings.floating)
    _, longest_s = await longest_turn_s(exchange._expire(held, 1.0))
    assert longest_s < 0.1
    ended = flags()["ended"] << FLAGS_SHIFT
    assert all(word & ended for word in table.mapped().column("word"))
