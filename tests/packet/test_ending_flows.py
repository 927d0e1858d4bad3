"""Test ending flows with real sockets: between a change and the scan that follows it, and behind firewalls."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import ExitStack

import pytest

from gale.core.flows.flow_rules import FlowRules
from gale.core.forwarding.plan import SetNode
from gale.dataplane.dataplane import BpfDataplane
from gale.types import FlowChoice
from tests.packet.live import add_node, remove_node
from tests.packet.network import NODE, PUBLIC, PUBLIC6, Network
from tests.packet.sockets import assert_reset, connections
from tests.packet.spliced import firewall
from tests.packet.two_balancers import assert_alive
from tests.support.loop_turns import run_job
from tests.support.timeouts import eventually

pytestmark = pytest.mark.thorough("a network of its own")


@pytest.fixture
def net(shared_net: Network) -> Network:
    return shared_net


@pytest.fixture
async def dataplane(dataplane: BpfDataplane) -> AsyncIterator[BpfDataplane]:
    """Remove the flows that earlier tests have left, and stop the resets before the event loop ends."""
    dataplane.flows.follow(FlowRules())
    await dataplane.flows.kill(FlowChoice())
    dataplane.flows.ender.counts.clear()
    yield dataplane
    dataplane.flows.ender.close()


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
            assert_alive(*new)
            assert dataplane.flows.ended == {"node_removed": 1}


async def test_the_server_at_a_nodes_former_address_is_reset(net: Network, dataplane: BpfDataplane) -> None:
    with connections(net) as [four], connections(net, service=PUBLIC6) as [six]:
        dataplane.perform(SetNode(1, NODE))
        dataplane.flows.follow(FlowRules())
        await assert_reset(*six)
        assert_alive(*four)
        dataplane.perform(SetNode(1, "10.0.0.77"))
        dataplane.flows.follow(FlowRules())
        await assert_reset(*four)


@pytest.mark.parametrize("service", [PUBLIC, PUBLIC6])
async def test_resets_pass_stateful_firewalls_on_all_three_machines(
    net: Network, dataplane: BpfDataplane, service: str
) -> None:
    with ExitStack() as stack:
        for machine in (net.client, net.balancer, net.node):
            stack.enter_context(firewall(machine, "meta l4proto tcp ct state invalid drop"))
        pairs = stack.enter_context(connections(net, 100, service))
        assert await dataplane.flows.kill(FlowChoice()) == len(pairs)
        await assert_reset(*(end for pair in pairs for end in pair))
        await eventually(lambda: not dataplane.flows.ender.servers._backlogs)
