"""Test that a running load balancer follows changes of its interfaces and addresses, and keeps its flows."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from dataclasses import replace

import pytest

from gale.core.forwarding.plan import SetNode
from gale.dataplane.manager import DataplaneManager, Follow, NotifyNodes
from gale.dataplane.replacing import attachment_monitor
from gale.dataplane.settings import DataplaneSettings, Listener
from gale.errors import DataplaneError, HostError
from tests.packet.live import DNS, DNS_ON_NODES, SETTINGS4, WEB, WEB_ON_NODES, add_node, exchange
from tests.packet.network import CLIENT, PRIVATE, PUBLIC, Network, run
from tests.packet.restarts import OpenConnections, until

pytestmark = [pytest.mark.thorough("many networks"), pytest.mark.timeout(240)]

OTHER = "198.51.100.2"


@pytest.fixture(autouse=True)
def without_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attachment_monitor, "PAUSE_S", 0)


@asynccontextmanager
async def live(follow: Follow = lambda settings: settings, **more: NotifyNodes) -> AsyncIterator[DataplaneManager]:
    """Run a data plane with a node that owns every slot."""
    with closing(DataplaneManager(SETTINGS4, follow, **more)) as dataplane:
        add_node(dataplane)
        dataplane.attach()
        await until(dataplane, lambda: not dataplane.inspection.missing_preparation(()))
        yield dataplane


def is_complete(dataplane: DataplaneManager) -> Callable[[], bool]:
    """Return a condition that holds once both interfaces have their programs and the dataplane has settled."""
    return lambda: dataplane.inspection.attachments.keys() == {"public", "private"} and dataplane.settled


@pytest.mark.parametrize("interface", ["public", pytest.param("private", marks=pytest.mark.release)])
async def test_a_recreated_interface_gets_its_program(net: Network, stack: ExitStack, interface: str) -> None:
    async with live() as dataplane:
        connections = await asyncio.to_thread(OpenConnections, net, stack)
        net.ip(net.balancer, "link", "del", interface)
        with pytest.raises(DataplaneError, match=f"there is no interface '{interface}'"):
            dataplane.check_attachment()
        assert interface not in dataplane.inspection.attachments
        if interface == "public":
            net.add_link("public", (PUBLIC,), net.client, "eth0", (CLIENT,))
            net.offload(net.client, "tx", "off")
        else:
            net.add_link("private", (PRIVATE,), net.node, "eth0", ("10.0.0.11",))
        await until(dataplane, is_complete(dataplane))
        await asyncio.to_thread(connections.assert_alive)
        assert (await asyncio.to_thread(exchange, net, b"hello"))[:2] == (b"hello", b"hello")


@pytest.mark.release("CI recreates an interface")
async def test_an_interface_that_is_renamed_gives_its_name_to_another(net: Network, stack: ExitStack) -> None:
    """gale uses the interface that has the name now, and removes its programs from the renamed one."""
    async with live() as dataplane:
        net.ip(net.balancer, "link", "set", "public", "down")
        net.ip(net.balancer, "link", "set", "public", "name", "before")
        net.ip(net.balancer, "address", "flush", "dev", "before")
        with pytest.raises(DataplaneError, match="there is no interface 'public'"):
            dataplane.check_attachment()
        net.ip(net.client, "link", "set", "eth0", "name", "old")
        net.ip(net.client, "address", "flush", "dev", "old")
        net.add_link("public", (PUBLIC,), net.client, "eth0", (CLIENT,))
        net.offload(net.client, "tx", "off")
        await until(dataplane, is_complete(dataplane))
        assert (await asyncio.to_thread(exchange, net, b"hello"))[:2] == (b"hello", b"hello")
        assert "xdp" not in run("ip", "-n", net.balancer, "link", "show", "before")


async def test_listeners_follow_an_address_that_comes_and_goes_and_flows_continue(
    net: Network, stack: ExitStack
) -> None:
    def follow(before: DataplaneSettings) -> DataplaneSettings:
        shown = run("ip", "-n", net.balancer, "address", "show", "dev", "public")
        if "inet 198" not in shown:
            raise HostError("public has no address")
        more = (Listener("web", OTHER, WEB, "tcp", WEB_ON_NODES), Listener("dns", OTHER, DNS, "udp", DNS_ON_NODES))
        return replace(before, listeners=SETTINGS4.listeners + (more if OTHER in shown else ()))

    notified: list[int] = []

    async with live(follow, notify_nodes=lambda new, _: notified.append(len(new.listeners))) as dataplane:
        connections = await asyncio.to_thread(OpenConnections, net, stack)
        net.ip(net.balancer, "address", "add", f"{OTHER}/24", "dev", "public")
        await until(dataplane, lambda: len(dataplane.settings.listeners) == 4)
        await asyncio.to_thread(connections.assert_alive)
        await asyncio.to_thread(exchange, net, b"hello", OTHER)
        net.ip(net.balancer, "address", "del", f"{OTHER}/24", "dev", "public")
        await until(dataplane, lambda: len(dataplane.settings.listeners) == 2)
        await asyncio.to_thread(connections.assert_alive)
        assert notified == [4, 2]
        net.ip(net.balancer, "address", "flush", "dev", "public")
        with pytest.raises(DataplaneError, match="public has no address"):
            dataplane.check_attachment()


async def test_changes_committed_during_a_reload_reach_the_new_maps(net: Network) -> None:
    """This includes the moment when the programs are swapped. A reload that fails is tried again."""
    tries = [True]

    def follow(before: DataplaneSettings) -> DataplaneSettings:
        if tries.pop() if tries else False:
            raise DataplaneError("refused on request")
        return replace(before, listeners=(*SETTINGS4.listeners, Listener("web", OTHER, WEB, "tcp", WEB_ON_NODES)))

    async with live(follow) as dataplane:
        net.ip(net.balancer, "address", "add", f"{OTHER}/24", "dev", "public")
        number = 1
        while not (dataplane.settled and len(dataplane.settings.listeners) == 3):
            number += 1
            dataplane.perform(SetNode(number, f"10.0.0.{number % 200 + 20}", ""))
            with suppress(DataplaneError):
                dataplane.check_attachment()
            await asyncio.sleep(0.05)
        assert dataplane.verify() == ()
        assert all(dataplane.inspection.nodes.reached(candidate) for candidate in range(1, number + 1))


@pytest.mark.release
async def test_a_machine_that_cannot_be_read_for_a_moment_is_read_again(net: Network) -> None:
    """This happens, for example, while unauthenticated clients hold every file descriptor."""
    reads = list[DataplaneSettings]()

    def follow(before: DataplaneSettings) -> DataplaneSettings:
        reads.append(before)
        if len(reads) == 1:
            raise OSError(24, "Too many open files")
        return before

    async with live(follow) as dataplane:
        await until(dataplane, lambda: len(reads) > 1)
