"""Test ending flows with real sockets: between a change and the scan that follows it, and behind firewalls."""

import asyncio
import shutil
import socket
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

import pytest

from gale.core.config.shared_config import FloatingAddress
from gale.core.flows.flow_rules import FlowRules
from gale.core.forwarding.plan import SetNode
from gale.dataplane.dataplane import BpfDataplane
from gale.dataplane.flows.entry_state import FLAGS_SHIFT, flags
from gale.dataplane.programs.program import RETURN_ENTRIES_PER_FLOW
from gale.lb.floating.flow_sharing import FlowExchange
from gale.linux.bpf import jiffies
from gale.types import FlowChoice
from tests.packet import needs
from tests.packet.floating import FLOATING, SyncingBalancer
from tests.packet.live import SETTINGS, add_node, reachable, remove_node, started
from tests.packet.network import NODE, PUBLIC, PUBLIC6, Network, namespace, network, run
from tests.packet.sockets import assert_reset, connections
from tests.support.fakes import ManualClock
from tests.support.loop_turns import run_job
from tests.support.timeouts import eventually

pytestmark = [pytest.mark.thorough("a network of its own"), needs.NAMESPACES, needs.ETHTOOL]

FIREWALL = "table inet t { chain in { type filter hook input priority 0; meta l4proto tcp ct state invalid drop; }; }"
LEASE_S = 0.4


@pytest.fixture(scope="module")
def attached(bpf: None) -> Iterator[tuple[Network, BpfDataplane]]:
    with network() as net:
        dataplane = started(net, SETTINGS)
        yield net, dataplane
        dataplane.close()


@pytest.fixture
def net(attached: tuple[Network, BpfDataplane]) -> Network:
    return attached[0]


@pytest.fixture
async def dataplane(attached: tuple[Network, BpfDataplane]) -> AsyncIterator[BpfDataplane]:
    """The event loop runs in the load balancer's namespace, because resets open their sockets when they need them."""
    net, dataplane = attached
    with namespace(net.balancer):
        add_node(dataplane)
        await eventually(lambda: reachable(dataplane))
        dataplane.flows.follow(FlowRules())
        await dataplane.flows.kill(FlowChoice())
        dataplane.flows.ender.counts.clear()
        yield dataplane
        dataplane.flows.ender.close()


def assert_open(client: socket.socket, node: socket.socket) -> None:
    client.sendall(b"y")
    assert node.recv(1) == b"y"


async def test_a_node_that_is_back_before_the_scan_loses_its_old_flows_and_keeps_its_new_ones(
    net: Network, dataplane: BpfDataplane
) -> None:
    with connections(net) as [old]:
        await asyncio.sleep(0.1)  # Wait for the last ACK, and for a tick of the kernel's clock.
        remove_node(dataplane)
        add_node(dataplane)
        with connections(net, service=PUBLIC6) as [new]:
            dataplane.flows.follow(FlowRules())
            await assert_reset(*old)
            await run_job(dataplane.flows.ender.scans)
            assert_open(*new)
            assert dataplane.flows.ended == {"node_removed": 1}


async def test_the_server_at_a_nodes_former_address_is_reset(net: Network, dataplane: BpfDataplane) -> None:
    with connections(net) as [four], connections(net, service=PUBLIC6) as [six]:
        dataplane.perform(SetNode(1, NODE))
        dataplane.flows.follow(FlowRules())
        await assert_reset(*six)
        assert_open(*four)
        dataplane.perform(SetNode(1, "10.0.0.77"))
        dataplane.flows.follow(FlowRules())
        await assert_reset(*four)


@pytest.mark.skipif(not shutil.which("nft"), reason="needs nft")
@pytest.mark.parametrize("service", [PUBLIC, PUBLIC6])
async def test_resets_pass_stateful_firewalls_on_all_three_machines(
    net: Network, dataplane: BpfDataplane, service: str
) -> None:
    with ExitStack() as stack:
        for machine in (net.client, net.balancer, net.node):
            run("ip", "netns", "exec", machine, "nft", FIREWALL)
            stack.callback(run, "ip", "netns", "exec", machine, "nft", "delete table inet t")
        pairs = stack.enter_context(connections(net, 100, service))
        assert await dataplane.flows.kill(FlowChoice()) == len(pairs)
        await assert_reset(*(end for pair in pairs for end in pair))
        await eventually(lambda: not dataplane.flows.ender.servers._backlogs)


async def longest_turn_s(work: Callable[[], Coroutine[Any, Any, None]]) -> float:
    """Return the most processor time that the work has taken without giving other tasks a turn."""
    task, longest_s = asyncio.create_task(work()), 0.0
    while not task.done():
        began_s = time.thread_time()
        await asyncio.sleep(0)
        longest_s = max(longest_s, time.thread_time() - began_s)
    await task
    return longest_s


async def test_expiring_the_flows_of_64_addresses_leaves_time_for_their_leases(bpf: None) -> None:
    """The table has a million entries. All are old flows of the last address, and must expire in a single pass."""
    entry_count = 1 << 20
    more = [FloatingAddress((f"198.51.100.{host}",), (f"10.0.1.{host}",)) for host in range(100, 163)]
    settings = replace(FLOATING, floating=(*more, *FLOATING.floating), flows=entry_count // RETURN_ENTRIES_PER_FLOW)
    balancer = SyncingBalancer(settings)
    table, entries = balancer.program.maps["returns"], balancer.maps.directory.entries
    listener = next(number for number, entry in entries.items() if entry.floating == len(settings.floating))
    established = (flags()["used"] | flags()["established"]) << FLAGS_SHIFT
    old = table.Leaf(listener=listener, word=established | (jiffies.now() - jiffies.ticks(100)) & 0xFFFFFFFF)
    old.protocol = 6  # UDP copies expire by themselves.
    table.mmap()[:] = bytes(old) * entry_count
    exchange = FlowExchange("10.0.0.1:9090", lambda: balancer.sharing, frozenset, ManualClock())
    held = frozenset((address.name, 1) for address in settings.floating)
    assert await longest_turn_s(lambda: exchange._expire(held, 1.0)) < LEASE_S / 4
    ended = flags()["ended"] << FLAGS_SHIFT
    assert all(word & ended for word in table.mapped().column("word"))
