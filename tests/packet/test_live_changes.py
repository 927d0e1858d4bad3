"""Test nodes that change their MAC address or route, or are removed, while real sockets have flows to them.

Flows also end between a change and the scan that follows it, and behind firewalls.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, closing

import pytest

from gale.core.flows.flow_rules import FlowRules
from gale.core.forwarding.plan import SetNode
from gale.dataplane.dataplane import BpfDataplane
from gale.dataplane.next_hops.tracker import NextHopChange
from gale.types import FlowChoice
from tests.packet.live import SIDES, add_node, reachable, remove_node, started
from tests.packet.network import NODE, NODE6, PRIVATE, PUBLIC, PUBLIC6, Network, eventually, namespace, network
from tests.packet.sockets import assert_reset, connections
from tests.packet.spliced import firewall
from tests.packet.two_balancers import assert_alive
from tests.support import timeouts
from tests.support.loop_turns import run_job

MAC = "02:00:00:00:00:99"
FOLLOWED_S = 8.0

pytestmark = pytest.mark.thorough("many networks")


@pytest.fixture
def net(shared_net: Network) -> Network:
    return shared_net


@pytest.mark.parametrize(("service", "mac"), [(PUBLIC, "02:00:00:00:01:04"), (PUBLIC6, "02:00:00:00:01:06")])
def test_a_flow_continues_when_its_node_changes_its_mac(
    net: Network, dataplane: BpfDataplane, service: str, mac: str
) -> None:
    """The kernel learns the address when the node sends a packet, and `refresh_neighbours` copies and reports it."""
    (node_address, own), changes = SIDES[service], list[NextHopChange]()
    with connections(net, service=service) as [ends], net.datagrams(net.node, node_address) as speaking:
        net.ip(net.node, "link", "set", "eth0", "address", mac)
        speaking.sendto(b"hello", (own, 9))
        eventually(lambda: changes.extend(dataplane.refresh_neighbours()) or bool(changes), FOLLOWED_S)
        assert_alive(*ends)
    assert changes[0].after.mac.hex(":") == mac


def test_a_flow_continues_when_the_route_moves_to_another_interface(net: Network, dataplane: BpfDataplane) -> None:
    net.add_link("private2", ("10.0.2.1",), net.node, "eth1", ("10.0.2.11",))
    with connections(net) as [ends]:
        net.ip(net.balancer, "route", "add", f"{NODE}/32", "via", "10.0.2.11", "dev", "private2", "src", PRIVATE)
        eventually(lambda: reachable(dataplane) and dataplane.nodes.next_hops(1)[0].interface == "private2", FOLLOWED_S)
        assert_alive(*ends)
        net.ip(net.balancer, "link", "del", "private2")


@pytest.fixture
async def followed(bpf: None) -> AsyncIterator[tuple[Network, BpfDataplane]]:
    """Provide a dataplane that is attached in the event loop, and so follows changes without being called."""
    with network() as net, closing(started(net)) as dataplane:
        yield net, dataplane


async def test_the_event_loop_follows_changes_by_itself(followed: tuple[Network, BpfDataplane]) -> None:
    """It follows changes of a MAC address, a route and an interface."""
    net, dataplane = followed

    async def follows(condition: Callable[[], bool], *command: str) -> None:
        net.ip(net.balancer, *command)
        await timeouts.eventually(condition, " ".join(command))

    def hop(index: int = 0) -> str:
        return str(dataplane.nodes.next_hops(1)[index])

    learned = ("lladdr", MAC, "dev", "private", "nud", "reachable")
    await follows(lambda: MAC in hop(), "neigh", "replace", NODE, *learned)
    await follows(lambda: MAC in hop(1), "neigh", "replace", NODE6, *learned)
    await follows(lambda: hop() == "there is no route", "route", "add", "blackhole", f"{NODE}/32")
    await follows(lambda: hop().startswith("directly"), "route", "del", "blackhole", f"{NODE}/32")
    await follows(lambda: hop() == hop(1) == "there is no route", "link", "set", "private", "down")


@pytest.mark.parametrize("service", [PUBLIC, PUBLIC6])
async def test_the_event_loop_resets_connections_by_itself(
    followed: tuple[Network, BpfDataplane], service: str
) -> None:
    """All connections of a removed node are reset although they only wait, and none while the node is still there."""
    net, dataplane = followed
    with namespace(net.balancer), ExitStack() as stack:
        clients, accepted = zip(*(stack.enter_context(net.connection(service)) for _ in range(50)), strict=True)
        accepted[0].sendall(b"x")  # Only this connection has carried data.
        assert clients[0].recv(1) == b"x"
        dataplane.flows.follow(FlowRules())
        await run_job(dataplane.flows.ender.scans)
        assert not dataplane.flows.ended, "their node is still there"
        remove_node(dataplane)
        dataplane.flows.follow(FlowRules())
        await assert_reset(*clients, *accepted)


@pytest.fixture
async def without_flows(dataplane: BpfDataplane) -> AsyncIterator[None]:
    """Remove the flows that earlier tests have left, and stop the resets before the event loop ends."""
    dataplane.flows.follow(FlowRules())
    await dataplane.flows.kill(FlowChoice())
    dataplane.flows.ender.counts.clear()
    yield
    dataplane.flows.ender.close()


@pytest.mark.usefixtures("without_flows")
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


@pytest.mark.usefixtures("without_flows")
async def test_the_server_at_a_nodes_former_address_is_reset(net: Network, dataplane: BpfDataplane) -> None:
    with connections(net) as [four], connections(net, service=PUBLIC6) as [six]:
        dataplane.perform(SetNode(1, NODE))
        dataplane.flows.follow(FlowRules())
        await assert_reset(*six)
        assert_alive(*four)
        dataplane.perform(SetNode(1, "10.0.0.77"))
        dataplane.flows.follow(FlowRules())
        await assert_reset(*four)


@pytest.mark.usefixtures("without_flows")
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
        await timeouts.eventually(lambda: not dataplane.flows.ender.servers._backlogs)
