"""Provide helpers for tests that replace a data plane while connections through it stay open."""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from gale.dataplane.dataplane import BpfDataplane
from gale.dataplane.manager import DataplaneManager
from gale.dataplane.programs.pins import PreviousInstance
from gale.dataplane.replacing.takeover import HotRestart
from gale.dataplane.settings import DataplaneSettings
from gale.errors import DataplaneError
from gale.linux.bpf.syscall import map_info
from tests.packet.live import DNS, DNS_ON_NODES, SIDES, WEB_ON_NODES, started
from tests.packet.network import PUBLIC, UNIT_RIGHTS, Ends, Network, run
from tests.packet.two_balancers import assert_alive
from tests.support.threads import repeating
from tests.support.timeouts import WAIT_S


class OpenConnections:
    """An OpenConnections keeps a TCP connection, and optionally a UDP flow, open to each service address."""

    def __init__(
        self,
        net: Network,
        stack: ExitStack,
        services: Sequence[str] = (PUBLIC,),
        port: int = WEB_ON_NODES,
        udp: bool = True,
    ) -> None:
        self._pairs: list[Ends] = []
        self._datagrams: list[Ends] = []
        for service in services:
            self._pairs.append(stack.enter_context(net.connection(service, server_port=port)))
            if udp:
                node_end = stack.enter_context(net.datagrams(net.node, SIDES[service][0], DNS_ON_NODES))
                end = stack.enter_context(net.datagrams(net.client, "::" if ":" in service else "0.0.0.0"))
                end.connect((service, DNS))
                self._datagrams.append((end, node_end))
        self.assert_alive()

    def assert_alive(self) -> None:
        """Send a message in both directions on every connection, and fail if one does not arrive."""
        for ends in self._pairs:
            assert_alive(*ends)
        for client, node in self._datagrams:
            client.send(b"question")
            question, peer = node.recvfrom(100)
            node.sendto(question, peer)
            assert client.recv(100) == b"question"


def assert_new_connections_work(net: Network, port: int = WEB_ON_NODES) -> None:
    """Check that a new connection reaches this port of the node."""
    with ExitStack() as stack:
        OpenConnections(net, stack, port=port, udp=False)


def restarted(net: Network, before: BpfDataplane, settings: DataplaneSettings) -> BpfDataplane:
    """Stop a data plane and start another one, which takes over from it."""
    before.close()
    return started(net, settings)


def start_of(dataplane: BpfDataplane) -> HotRestart:
    return dataplane._takeover


WITHIN_S = 2 * WAIT_S


async def until(dataplane: DataplaneManager, condition: Callable[[], bool]) -> None:
    """Poll the data plane, as gale-lb's controller does, until the condition holds."""
    async with asyncio.timeout(WITHIN_S):
        while True:
            dataplane.refresh_neighbours()
            try:
                dataplane.check_attachment()
                if condition():
                    return
            except DataplaneError:
                pass
            await asyncio.sleep(0.02)


@contextmanager
def continuous_traffic(net: Network, stack: ExitStack) -> Iterator[None]:
    """Send TCP and UDP in both directions without a pause. A single lost datagram fails the test."""
    with repeating(OpenConnections(net, stack).assert_alive) as rounds:
        yield
    assert len(rounds) > 10


def swap_fields(header: Path) -> None:
    """Swap some fields of the flow tables in a copy of abi.h."""
    text = header.read_text()
    for struct, field in (("struct return_path {", "__be16 node_port;"), ("struct flow {", "__u16 node;")):
        first, other = text.index(field, text.index(struct)), "__be16 source_port;"
        second = text.index(other, first)
        text = text[:first] + other + text[first + len(field) : second] + field + text[second + len(other) :]
    header.write_text(text)


def ids(maps: "PreviousInstance | HotRestart", *names: str) -> list[int]:
    held = maps.maps if isinstance(maps, PreviousInstance) else maps.program.maps
    return [map_info(held[name].fd).id for name in names]


def killed_at(start: HotRestart, steps: int) -> None:
    """Perform the first steps of a start in a child process, and kill it."""
    child = os.fork()
    if child == 0:
        try:
            for step in start.steps()[:steps]:
                step()
            os.kill(os.getpid(), signal.SIGKILL)
        finally:
            os._exit(1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGKILL


_START = """
import os, sys
from tests.packet.live import SETTINGS4, started
from tests.packet.network import Network
dataplane = started(Network(*sys.argv[1:]), SETTINGS4)
print({result}, flush=True)
os._exit(0)
"""


def start_from(folder: Path, net: Network, result: str = "None") -> bytes:
    """Start the version in this folder in another process, which leaves its programs. Return a value that it prints."""
    command = [sys.executable, "-c", _START.format(result=result), net.client, net.balancer, net.node]
    return subprocess.check_output(command, cwd=folder, env={"PYTHONPATH": str(folder)}).splitlines()[-1]


_START_AND_REPAIR = """
import sys
from dataclasses import replace
from tests.packet.live import SETTINGS4, add_node, reachable
from tests.packet.network import eventually
from gale.dataplane.dataplane import BpfDataplane
dataplane = BpfDataplane(replace(SETTINGS4, hook=sys.argv[1]))
add_node(dataplane)
eventually(lambda: reachable(dataplane))
dataplane.attach()
repairs = dataplane.monitor.poll()
while dataplane.monitor.order.is_moving:
    repairs += dataplane.monitor.poll()
print(*repairs, dataplane.hook_reason, sep="\\n")
"""


def start_with_unit_rights(hook: str) -> str:
    """Start a data plane in a process without CAP_SYS_ADMIN. Return its repairs, and the reason for its hook."""
    return run(*UNIT_RIGHTS, sys.executable, "-c", _START_AND_REPAIR, hook).strip()


def detach_with_unit_rights() -> None:
    run(*UNIT_RIGHTS, sys.executable, "-c", "from gale.dataplane.host.setup import detach; detach('public', 'private')")
