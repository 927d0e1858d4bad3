"""Run a data plane manager in a network of namespaces, and commit services to it as the reconciler does."""

import asyncio
import struct
from collections.abc import Awaitable, Callable, Iterable
from contextlib import ExitStack
from dataclasses import replace
from functools import partial

from gale.core.config.service import Service
from gale.core.config.shared_config import FloatingAddress
from gale.core.forwarding.plan import plan
from gale.core.forwarding.view import Addresses, View
from gale.dataplane.manager import DataplaneManager
from gale.dataplane.settings import DataplaneSettings, Listener
from tests.packet.live import DNS, DNS_ON_NODES, SETTINGS4, WEB, WEB_ON_NODES
from tests.packet.network import NODE, NODE6, PUBLIC, Network
from tests.packet.restarts import OpenConnections, until
from tests.packet.two_balancers import assert_alive
from tests.support.client_hello import client_hello
from tests.support.timeouts import WAIT_S

SITE, NAMES = Service("web", WEB, WEB_ON_NODES), Service("dns", DNS, DNS_ON_NODES, protocols=("udp",))
MAIL = Service("mail", 25, 2525)
NODES = {1: Addresses(NODE, NODE6), 2: Addresses(NODE, NODE6, 9002), 3: Addresses(NODE, NODE6, 9003)}


class Machine:
    """A Machine is a load balancer whose configuration file has the services SITE and NAMES."""

    def __init__(self, net: Network, stack: ExitStack) -> None:
        self.net, self.stack = net, stack
        self.file = replace(SETTINGS4, public_addresses=(PUBLIC,))
        self.floating: tuple[FloatingAddress, ...] = ()
        self.secret = b""
        self.source6 = self.file.source_address6
        self.known_to_nodes: list[Listener] = []

    def _notify_nodes(self, _: DataplaneSettings, listeners: Iterable[Listener]) -> None:
        self.known_to_nodes = list(listeners)

    async def start(self, *services: Service) -> None:
        self.plane = DataplaneManager(
            self.file,
            lambda settings: replace(settings, source_address6=self.source6),
            notify_nodes=self._notify_nodes,
            shared_secret=lambda: self.secret,
        )
        self.stack.callback(self.plane.close)
        self.commit(*services)
        await until(self.plane, lambda: not self.plane.loading and not self.plane.inspection.nodes.unreachable)
        self.plane.attach()

    def commit(self, *services: Service, **owners: int) -> None:
        slots = {service.name: struct.pack("=H", owners.get(service.name, 1)) * 4 for service in services}
        for write in plan(self.plane.view, View(0, NODES, slots, services, floating=self.floating)):
            self.plane.perform(write)

    def connect(self, port: int, on_node: int, name: str = "", address: str = PUBLIC) -> Callable[[], None]:
        """Open a connection, and return a function that checks it by sending a word in each direction."""
        with self.net.listen(on_node) as listening:
            client = self.stack.enter_context(self.net.connect(port, address=address))
            client.sendall(hello := client_hello(name) if name else b"")
            node = self.stack.enter_context(listening.accept()[0])
        node.settimeout(WAIT_S)
        while hello:
            hello = hello[len(node.recv(len(hello))) or len(hello) :]
        assert_alive(node, client)
        return partial(assert_alive, node, client)

    async def flows(self) -> dict[str, int]:
        return {name: traffic.flows for name, traffic in (await self.plane.inspection.counters()).services.items()}

    def sweep(self) -> None:
        for _ in range(4):
            list(self.plane.inspection.maintenance.retired.sweep())


def on_a_machine(scenario: Callable[[Machine], Awaitable[None]]) -> Callable[[Network], None]:
    """Turn a scenario into a test, which also checks that connections of SITE and NAMES survive it."""

    async def with_connections(machine: Machine) -> None:
        await machine.start(SITE, NAMES)
        connections = OpenConnections(machine.net, machine.stack)
        await scenario(machine)
        connections.assert_alive()
        assert machine.plane.verify() == ()

    def test(net: Network) -> None:
        run_scenario(net, with_connections)

    return test


def run_scenario(net: Network, scenario: Callable[[Machine], Awaitable[None]]) -> None:
    """Run a scenario on a machine that it has to start itself."""

    async def run() -> None:
        with ExitStack() as stack:
            await scenario(Machine(net, stack))

    asyncio.run(run())
