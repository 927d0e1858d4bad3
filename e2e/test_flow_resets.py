"""Tests the flows that gale ends: both ends get a reset, no load balancer keeps them, and operators see why.

The parity suite covers servers on their own machines behind a floating address. These labs cover servers on the load
balancers, IPv6 and `announce = "route"`.
"""

import json
import socket
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from select import select
from typing import Any, NamedTuple

import pytest

from gale.net import source_ports
from gale_lab import netns
from gale_lab.cluster import Lab
from tests.support import helpers
from tests.support.commands import gale
from tests.support.faults import HostFaults
from tests.support.labs import lenient_lab
from tests.support.timeouts import WAIT_S
from tests.support.waiting import STARTS_WITHIN_S, until

pytestmark = pytest.mark.thorough("labs that other tests share")

COLOCATED = lenient_lab(nodes=1, colocated=3, udp=True, floating=True, one_arm=True, ipv6=True)
ROUTED = lenient_lab(routed=True)
SERVICE, PORT, SERVERS_PORT = "ending", 7000, 7001
ROUTE_LASTS_S = 5.0  # A load balancer that stalls loses its source address, and a real router would then use another.


class Connection(NamedTuple):
    """A Connection is both ends of one TCP connection through gale, and the node on which the server end is."""

    node: str
    client: socket.socket
    server: socket.socket


def ctl(lab: Lab, words: str) -> Any:
    result = gale(lab, "lb-0", "ctl", *words.split(), "-o", "json", "--server", lab.servers[0])
    assert not result.returncode, result.stderr or result.stdout
    return json.loads(result.stdout)


def open_socket(lab: Lab, instance: str, address: str, kind: int = socket.SOCK_STREAM) -> socket.socket:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    made = netns.inside(lab.topology.instance(instance).namespace, partial(socket.socket, family, kind))
    made.settimeout(WAIT_S)
    return made


def addresses(lab: Lab) -> list[str]:
    return [address for _, address in lab.topology.lbs[0].serves]


def set_service(lab: Lab, nodes: Sequence[str], keys: str = "") -> None:
    """Create or change the service. Its check uses the lab's web servers."""
    members = [f"--node {node}" for node in nodes] + [f"--address {address}" for address in addresses(lab)]
    ports = f"--port {PORT} --target-port {SERVERS_PORT} --set check={{tcp=80}}"
    ctl(lab, f"service set {SERVICE} {ports} {' '.join(members)} {keys}")


@contextmanager
def servers(lab: Lab, nodes: Sequence[str], kind: int = socket.SOCK_STREAM) -> Iterator[dict[socket.socket, str]]:
    """Open a socket for the service on each node, and remove the service in the end."""
    with ExitStack() as stack:
        sockets = {stack.enter_context(open_socket(lab, node, "::", kind)): node for node in nodes}
        for sock in sockets:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.bind(("::", SERVERS_PORT))
            if kind == socket.SOCK_STREAM:
                sock.listen()
        stack.callback(gale, lab, "lb-0", "ctl", "service", "remove", SERVICE, "--server", lab.servers[0])
        yield sockets


def accept_client(listening: dict[socket.socket, str]) -> tuple[str, socket.socket]:
    """Return the node and the server's end of the next connection from a client.

    gale also probes the service's port from each floating source. A server accepts such a probe, already reset, if
    gale-lb had to wait for the CPU for so long that its kernel completed the handshake.
    """
    while True:
        (ready, *_), _, _ = select(list(listening), [], [], WAIT_S)
        server, (_, port, *_) = ready.accept()
        if port > source_ports.HIGHEST:
            return listening[ready], server
        server.close()


def connect_to_each(lab: Lab, listening: dict[socket.socket, str], stack: ExitStack) -> list[Connection]:
    """Open an idle connection to each node, by each address of the service."""
    made: dict[tuple[str, str], Connection] = {}

    def try_once(address: str) -> str | None:
        if lab.options.routed:  # The client is the router here, and no routing daemon tells it who serves now.
            route_through(lab, helpers.holder(lab))
        with ExitStack() as ends, suppress(ConnectionRefusedError):
            client = ends.enter_context(open_socket(lab, "client", address))
            client.settimeout(ROUTE_LASTS_S if lab.options.routed else WAIT_S)
            try:
                client.connect((address, PORT))
            except TimeoutError:
                return f"{address} does not answer"
            client.settimeout(WAIT_S)
            node, server = accept_client(listening)
            ends.enter_context(server)
            server.settimeout(WAIT_S)
            server.sendall(b"hello")
            assert client.recv(5) == b"hello"
            if (node, address) not in made:
                made[node, address] = Connection(node, client, server)
                stack.push(ends.pop_all())
        missing = [node for node in listening.values() if (node, address) not in made]
        return f"no connection to {address} has reached {missing}" if missing else None

    for address in addresses(lab):
        until(partial(try_once, address), STARTS_WITHIN_S)
    return list(made.values())


def assert_reset(end: socket.socket) -> None:
    """Wait for a reset on a socket, without sending anything that could provoke one."""
    with pytest.raises(ConnectionResetError):  # noqa: PT012
        while end.recv(1_000):  # A server may not have read its PROXY header yet.
            pass


def assert_ended(lab: Lab, connections: Sequence[Connection], reason: str) -> None:
    for connection in connections:
        assert_reset(connection.client)
        assert_reset(connection.server)
    parts = ctl(lab, f"flows resets --service {SERVICE}")["load_balancers"]
    recorded = [(reset["client_port"], reset["node"], reset["reason"]) for part in parts for reset in part["resets"]]
    for connection in connections:
        assert recorded.count((connection.client.getsockname()[1], connection.node, reason)) == 1, recorded


def route_through(lab: Lab, name: str) -> None:
    route = lab.topology.virtual_route(lab.topology.lbs[0], lab.topology.instance(name), 4)
    assert not lab.run("client", ["ip", "route", "replace", route.network, "via", route.gateway]).returncode


def established(lab: Lab) -> set[int]:
    """Return the clients' ports of the service's established flows."""
    parts = ctl(lab, f"flows list --service {SERVICE} --state established")["load_balancers"]
    return {flow["client_port"] for part in parts for flow in part["flows"]}


@pytest.mark.parametrize(
    "nodes",
    [
        pytest.param(("lb-0", "lb-1", "lb-2"), id="colocated", marks=pytest.mark.lab(COLOCATED)),
        pytest.param(("node-0", "node-1"), id="routed", marks=pytest.mark.lab(ROUTED)),
    ],
)
def test_both_ends_are_reset_for_each_cause(lab: Lab, nodes: tuple[str, ...]) -> None:
    header = "--set proxy_protocol=true"
    with servers(lab, nodes) as listening, ExitStack() as stack:
        if lab.options.routed:
            stack.callback(route_through, lab, "lb-0")
        set_service(lab, nodes, header)
        connections = connect_to_each(lab, listening, stack)
        ctl(lab, f"flows kill --service {SERVICE}")
        assert_ended(lab, connections, "operator")

        connections = connect_to_each(lab, listening, stack)
        clients = " ".join({connection.client.getsockname()[0] for connection in connections})
        ctl(lab, f"client ban {clients}")
        try:
            assert_ended(lab, connections, "client_banned")
        finally:
            ctl(lab, f"client unban {clients}")

        connections = connect_to_each(lab, listening, stack)
        ctl(lab, f"node ban {nodes[1]}")
        try:
            assert_ended(lab, [connection for connection in connections if connection.node == nodes[1]], "node_banned")
        finally:
            ctl(lab, f"node unban {nodes[1]}")
        lab.wait_routing(STARTS_WITHIN_S)
        others = [connection for connection in connections if connection.node != nodes[1]]
        assert established(lab) == {connection.client.getsockname()[1] for connection in others}, "no flow comes back"

        set_service(lab, nodes[1:], header)  # The connections of a member that is merely removed continue.
        for connection in others:
            connection.server.sendall(b"still here")
            assert connection.client.recv(10) == b"still here"
        ctl(lab, f"service remove {SERVICE}")
        assert_ended(lab, others, "service_removed")


@pytest.mark.lab(COLOCATED)
def test_a_server_that_was_unreachable_is_reset_when_it_is_back(lab: Lab, faults: HostFaults) -> None:
    def waiting() -> int:
        return sum(int(part["awaiting_server"]) for part in ctl(lab, "flows resets")["load_balancers"])

    with servers(lab, ["node-0"]) as listening, ExitStack() as stack:
        set_service(lab, ["node-0"])
        connections = connect_to_each(lab, listening, stack)
        faults.unplug("node-0", "private")
        for connection in connections:
            assert_reset(connection.client)
        until(lambda: None if waiting() else "no connection waits for its server", WAIT_S)
        assert not select([connection.server for connection in connections], [], [], 0)[0]
        faults.repair()
        for connection in connections:
            assert_reset(connection.server)
        until(lambda: "a connection still waits for its server" if waiting() else None, WAIT_S)
        lab.wait_routing(STARTS_WITHIN_S)
        assert established(lab) == set()


@pytest.mark.lab(COLOCATED)
def test_a_udp_flow_stays_in_a_drain_and_leaves_a_member_that_is_removed(lab: Lab) -> None:
    address, nodes = addresses(lab)[0], ["node-0", "lb-1"]
    with (
        servers(lab, nodes, socket.SOCK_DGRAM) as listening,
        open_socket(lab, "client", address, socket.SOCK_DGRAM) as client,
    ):

        def reached() -> str:
            """Send a datagram, and name the node that gets it."""
            client.sendto(b"?", (address, PORT))
            for ready in select(list(listening), [], [], 1.0)[0]:
                ready.sendto(*ready.recvfrom(1))
                return listening[ready]
            return ""

        def reaches(node: str) -> None:
            until(lambda: None if reached() == node else f"the flow does not reach {node}", STARTS_WITHIN_S)

        set_service(lab, nodes[:1], "--protocol udp")
        reaches("node-0")
        set_service(lab, nodes, "--protocol udp")
        ctl(lab, f"member drain {SERVICE} node-0")
        assert ctl(lab, "flows kill --service default")  # The command returns after a full scan of the table.
        assert {reached() for _ in range(5)} - {""} == {"node-0"}
        set_service(lab, nodes[1:], "--protocol udp")
        reaches("lb-1")
        parts = ctl(lab, f"flows resets --service {SERVICE}")
        udp = [reset for part in parts["load_balancers"] for reset in part["resets"] if reset["protocol"] == "udp"]
        assert [(reset["node"], reset["reason"]) for reset in udp] == [("node-0", "member_removed")]
