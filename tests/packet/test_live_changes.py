"""Test nodes that change their MAC address or route, or are removed, while real sockets have flows to them."""

import asyncio
import itertools
import time
from collections.abc import AsyncIterator, Callable

import pytest

from gale.core.flows.flow_rules import FlowRules
from gale.dataplane.dataplane import BpfDataplane
from gale.dataplane.next_hops.tracker import NextHopChange
from tests.packet import needs
from tests.packet.live import (
    SETTINGS4,
    SIDES,
    WEB,
    WEB_ON_NODES,
    add_node,
    exchange,
    loaded,
    reachable,
    remove_node,
)
from tests.packet.network import NODE, NODE6, PRIVATE, PUBLIC, PUBLIC6, Network, eventually, namespace, network
from tests.support.loop_turns import run_job
from tests.support.timeouts import WAIT_S

MAC = "02:00:00:00:00:99"
_MACS = itertools.count(1)
FOLLOWED_S = 8.0

pytestmark = [pytest.mark.thorough("many networks"), needs.NAMESPACES, needs.ETHTOOL]


@pytest.fixture
def net(shared_net: Network) -> Network:
    return shared_net


@pytest.fixture
def dataplane(net: Network, shared: BpfDataplane) -> BpfDataplane:
    """Provide an attached dataplane with one node that owns every slot."""
    with namespace(net.balancer):
        add_node(shared)
        eventually(lambda: reachable(shared))
    return shared


@pytest.mark.parametrize("service", [PUBLIC, PUBLIC6])
def test_a_flow_continues_when_its_node_changes_its_mac(net: Network, dataplane: BpfDataplane, service: str) -> None:
    """The kernel learns the address when the node sends a packet, and `refresh_neighbours` copies and reports it."""
    with net.listen(WEB_ON_NODES, address=SIDES[service][0]) as listening, net.connect(WEB, address=service) as client:
        node, _ = listening.accept()
        mac = next_mac()
        net.ip(net.node, "link", "set", "eth0", "address", mac)
        with node, net.datagrams(net.node, SIDES[service][0]) as speaking:
            speaking.sendto(b"hello", (SIDES[service][1], 9))
            changes = list[object]()

            def has_changed() -> bool:
                changes.extend(dataplane.refresh_neighbours())
                return bool(changes)

            eventually(has_changed, FOLLOWED_S)
            client.sendall(b"x")
            node.settimeout(WAIT_S)
            assert node.recv(1) == b"x"
    assert isinstance(changes[0], NextHopChange)
    assert changes[0].after.mac == bytes.fromhex(mac.replace(":", ""))


def next_mac() -> str:
    """Return a MAC address that no other test uses."""
    return f"02:00:00:00:01:{next(_MACS):02x}"


def test_a_mac_address_that_the_kernel_forgets_stays_in_use(net: Network, dataplane: BpfDataplane) -> None:
    net.ip(net.balancer, "neigh", "flush", "dev", "private")
    assert dataplane.refresh_neighbours() == ()
    exchange(net, b"x")


def test_a_flow_continues_when_the_route_moves_to_another_interface(net: Network, dataplane: BpfDataplane) -> None:
    net.add_link("private2", ("10.0.2.1",), net.node, "eth1", ("10.0.2.11",))
    with net.listen(WEB_ON_NODES) as listening, net.connect(WEB) as client, listening.accept()[0] as node:
        net.ip(net.balancer, "route", "add", f"{NODE}/32", "via", "10.0.2.11", "dev", "private2", "src", PRIVATE)
        with namespace(net.balancer):  # Interface indexes differ between namespaces.
            eventually(lambda: reaches_by(dataplane, "private2"), FOLLOWED_S)
        node.settimeout(WAIT_S)
        client.sendall(b"x")
        assert node.recv(1) == b"x"
        node.sendall(b"y")
        assert client.recv(1) == b"y"
        net.ip(net.balancer, "link", "del", "private2")


def reaches_by(dataplane: BpfDataplane, interface: str) -> bool:
    dataplane.refresh_neighbours()
    return not dataplane.nodes.unreachable and all(
        hop.interface == interface for hop in dataplane.nodes.next_hops(1)[:1]
    )


@pytest.fixture
async def followed(bpf: None) -> AsyncIterator[tuple[Network, BpfDataplane]]:
    """Provide a dataplane that is attached in the event loop, and so follows changes without being called."""
    with network() as net:
        dataplane = loaded(net, SETTINGS4)
        with namespace(net.balancer):
            dataplane.attach()
        yield net, dataplane
        dataplane.close()


async def test_the_event_loop_follows_changes_by_itself(followed: tuple[Network, BpfDataplane]) -> None:
    """It follows changes of a MAC address, a route and an interface."""
    net, dataplane = followed

    async def follows(condition: Callable[[], bool], *command: str) -> None:
        net.ip(net.balancer, *command)
        begin = time.monotonic()
        while not condition():
            assert time.monotonic() - begin < WAIT_S, command
            await asyncio.sleep(0.005)

    def hop(index: int = 0) -> str:
        return str(dataplane.nodes.next_hops(1)[index])

    learned = ("lladdr", MAC, "dev", "private", "nud", "reachable")
    await follows(lambda: MAC in hop(), "neigh", "replace", NODE, *learned)
    await follows(lambda: MAC in hop(1), "neigh", "replace", NODE6, *learned)
    await follows(lambda: hop() == "there is no route", "route", "add", "blackhole", f"{NODE}/32")
    await follows(lambda: hop().startswith("directly"), "route", "del", "blackhole", f"{NODE}/32")
    await follows(lambda: hop() == hop(1) == "there is no route", "link", "set", "private", "down")


@pytest.mark.parametrize("service", [PUBLIC, PUBLIC6])
def test_a_client_that_only_waits_notices_that_its_node_is_gone(
    net: Network, dataplane: BpfDataplane, service: str
) -> None:
    with (
        net.listen(WEB_ON_NODES, address=SIDES[service][0]) as listening,
        net.connect(WEB, address=service) as client,
        listening.accept()[0] as node,
    ):
        node.sendall(b"x")
        assert client.recv(1) == b"x"
        remove_node(dataplane)
        dataplane.flows.follow(FlowRules())
        with namespace(net.balancer):
            asyncio.run(run_job(dataplane.flows.ender.scans))
        client.settimeout(WAIT_S)
        with pytest.raises(ConnectionResetError):
            client.recv(1)


async def test_the_event_loop_resets_connections_by_itself(followed: tuple[Network, BpfDataplane]) -> None:
    """All connections of a removed node are reset, and none while the node is still there."""
    net, dataplane = followed
    with net.listen(WEB_ON_NODES) as listening, namespace(net.balancer):
        clients = [net.connect(WEB) for _ in range(50)]
        accepted = [listening.accept()[0] for _ in clients]
        dataplane.flows.follow(FlowRules())
        await run_job(dataplane.flows.ender.scans)
        assert not dataplane.flows.ended, "their node is still there"
        remove_node(dataplane)
        dataplane.flows.follow(FlowRules())
        for client in (*clients, *accepted):
            client.setblocking(False)
            with pytest.raises(ConnectionResetError):
                await asyncio.wait_for(asyncio.get_running_loop().sock_recv(client, 1), WAIT_S)
        for end in (*clients, *accepted):
            end.close()
