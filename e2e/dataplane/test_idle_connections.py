"""Tests that servers with the agent keep their idle l2 and l3 connections, and that a drain waits for them.

The lab's slots learn for three seconds, so the connections here stay silent for much longer than that.
"""

import signal
import socket
import subprocess
import time
from contextlib import ExitStack
from itertools import product
from subprocess import PIPE

import pytest

from e2e.dataplane import connection_pairs
from gale.core.text.host_port import split_host_port
from gale_lab import processes
from gale_lab.cluster import Lab
from gale_lab.faults import Faults
from tests.support import helpers
from tests.support.both_ends import route_through
from tests.support.clients import endpoint_of, script
from tests.support.connections import connect, node_of, service_endpoint
from tests.support.ctl import Ctl
from tests.support.labs import lenient_lab
from tests.support.startup import start
from tests.support.waiting import STARTS_WITHIN_S, until

pytestmark = [pytest.mark.release, pytest.mark.discards]

OPTIONS = lenient_lab(modes=("l4", "l2", "l3"), routed=True, ipv6=True, drain_timeout="2m")
PER_CELL = 30
IDLE_S = 8  # This is longer than the learning time, and than the five seconds that a drain waits without the agent.


class IdleClients:
    """IdleClients are connections in both modes and IP versions that send only when the test says so."""

    def __init__(self, lab: Lab, stack: ExitStack) -> None:
        self._lab, self._stack = lab, stack
        self.nodes: dict[socket.socket, str] = {}

    def open(self) -> None:
        for mode, version in [*product(("l2", "l3"), (4, 6))] * PER_CELL:
            to = service_endpoint(self._lab, OPTIONS.service(mode).port, version)
            connection = self._stack.enter_context(connect(self._lab, "client", to, timeout_s=10))
            self.nodes[connection] = node_of(connection)

    def assert_all_work(self) -> None:
        assert list(map(node_of, self.nodes)) == list(self.nodes.values())

    def close(self, node: str) -> None:
        for connection in [connection for connection, owner in self.nodes.items() if owner == node]:
            connection.close()
            del self.nodes[connection]


@pytest.fixture
def idle(lab: Lab):
    with ExitStack() as stack:
        yield IdleClients(lab, stack)


def test_idle_connections_survive_changes_of_servers_a_rehash_and_a_reboot(lab: Lab, idle: IdleClients) -> None:
    ctl = Ctl.of(lab)
    route_through(lab, "lb-0")
    lab.stop("node-1")
    helpers.wait_removed(lab, "node-1", within_s=STARTS_WITHIN_S)
    idle.open()
    lab.start("node-1")
    lab.wait_routing(STARTS_WITHIN_S)
    idle.open()
    ctl("node weight node-1 5")
    idle.open()
    ctl("node drain node-2")
    assert len(set(idle.nodes.values())) == 3
    time.sleep(IDLE_S)
    route_through(lab, "lb-1")
    idle.assert_all_work()

    # This load balancer comes back without its maps, and never sees a packet of these connections before.
    lab.stop("lb-2")
    Faults(lab).detach("lb-2")
    start(lab, "lb-2")
    route_through(lab, "lb-2")
    idle.assert_all_work()
    ctl("node undrain node-2")
    idle.assert_all_work()


def test_a_drain_lasts_as_long_as_the_connections(lab: Lab, idle: IdleClients) -> None:
    ctl = Ctl.of(lab)
    idle.open()
    time.sleep(IDLE_S)
    result = ctl.json(f"node drain node-1 --wait --within {IDLE_S}s", code=1)
    assert sum(part["flows"] for part in result["load_balancers"]) == list(idle.nodes.values()).count("node-1") > 0
    idle.assert_all_work()
    idle.close("node-1")
    ctl("node drain node-1 --wait --within 5s")

    agent = lab.running("node-2")["agent"]
    processes.send(agent, signal.SIGTERM)
    assert processes.wait_gone([agent], IDLE_S), "it has stopped while its connections were open"
    idle.assert_all_work()
    idle.close("node-2")
    assert not processes.wait_gone([agent], 10)
    assert "have not ended" not in lab.log("node-2")


@pytest.mark.timeout(300)
def test_a_drained_server_keeps_a_hundred_thousand_idle_connections(lab: Lab) -> None:
    """Each process holds a share of the connections, which stays within the usual limit of open files."""
    ctl, ports, each = Ctl.of(lab), range(7000, 7020), 5_000
    address, _ = split_host_port(endpoint_of(lab, "l2", 4))
    namespace = lab.topology.instance("node-0").namespace
    for name in ("node-1", "node-2"):
        ctl(f"node drain {name}")
    ctl(f"service set many --mode l2 --set ports={ports[0]}-{ports[-1]}")
    route_through(lab, "lb-0")
    time.sleep(3)
    with ExitStack() as stack:
        holders = []
        for port in ports:
            arguments = script(connection_pairs.__file__, namespace, address, str(port), str(each))
            holder = subprocess.Popen(lab.command("client", arguments), stdin=PIPE, stdout=PIPE, text=True)
            holders.append(stack.enter_context(holder))
            assert int(holder.stdout.readline()) == each
        ctl("node undrain node-1")
        ctl("node drain node-0")

        def counted() -> str | None:
            parts = ctl.json("node drain node-0 --wait --within 100ms", code=1)["load_balancers"]
            flows = [part["flows"] for part in parts]
            return None if None not in flows and sum(flows) == each * len(ports) else f"all connections, not {flows}"

        until(counted, within_s=60)
        time.sleep(IDLE_S)
        route_through(lab, "lb-1")
        for holder in holders:
            print(file=holder.stdin, flush=True)
            assert int(holder.stdout.readline()) == each
    ctl("node drain node-0 --wait --within 60s")
    assert not lab.log("lb-1").count("does not pass its check")
