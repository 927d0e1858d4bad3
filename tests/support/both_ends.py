"""Adds a service whose servers are sockets of the test, so that it holds both ends of each connection through gale."""

import socket
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import NamedTuple

import pytest

from gale.net import source_ports
from gale_lab.cluster import Lab
from tests.support.commands import run
from tests.support.connections import listen, open_socket, service_addresses
from tests.support.ctl import Ctl
from tests.support.floating import wait_for_holder
from tests.support.listed_nodes import await_programs
from tests.support.timeouts import WAIT_S, readable
from tests.support.waiting import STARTS_WITHIN_S, until

SERVICE, PORT, SERVERS_PORT = "ending", 7000, 7001
ROUTE_LASTS_S = 5.0  # A load balancer that stalls loses its source address, and a real router would then use another.


class Connection(NamedTuple):
    """A Connection is both ends of one TCP connection through gale, and the node on which the server end is."""

    node: str
    client: socket.socket
    server: socket.socket


def set_service(lab: Lab, nodes: Sequence[str], keys: str = "") -> None:
    """Create or change the service. Its check uses the lab's web servers."""
    members = [f"--node {node}" for node in nodes] + [f"--address {address}" for address in service_addresses(lab)]
    ports = f"--port {PORT} --target-port {SERVERS_PORT} --set check={{tcp=80}}"
    Ctl.of(lab)(f"service set {SERVICE} {ports} {' '.join(members)} {keys}")
    await_programs(lab)


@contextmanager
def servers(lab: Lab, nodes: Sequence[str], kind: int = socket.SOCK_STREAM) -> Iterator[dict[socket.socket, str]]:
    """Open a socket for the service on each node, and yield the node of each socket."""
    with ExitStack() as stack:
        yield {stack.enter_context(listen(lab, node, SERVERS_PORT, kind)): node for node in nodes}


def accept_client(listening: dict[socket.socket, str]) -> tuple[str, socket.socket]:
    """Return the node and the server's end of the next connection from a client.

    gale also probes the service's port from each floating source. A server accepts such a probe, already reset, if
    gale-lb had to wait for the CPU for so long that its kernel completed the handshake.
    """
    while True:
        ready, *_ = readable(listening, WAIT_S)
        server, (_, port, *_) = ready.accept()
        if port > source_ports.HIGHEST:
            return listening[ready], server
        server.close()


def connect_to_each(lab: Lab, listening: dict[socket.socket, str], stack: ExitStack) -> list[Connection]:
    """Open an idle connection to each node, by each address of the service."""
    made: dict[tuple[str, str], Connection] = {}

    def try_once(address: str) -> str | None:
        if lab.options.routed:  # The client is the router here, and no routing daemon tells it who serves now.
            route_through(lab, wait_for_holder(lab))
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

    for address in service_addresses(lab):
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
    parts = Ctl.of(lab).json(f"flows resets --service {SERVICE}")["load_balancers"]
    recorded = [(reset["client_port"], reset["node"], reset["reason"]) for part in parts for reset in part["resets"]]
    for connection in connections:
        assert recorded.count((connection.client.getsockname()[1], connection.node, reason)) == 1, recorded


def route_through(lab: Lab, name: str) -> None:
    for version in lab.topology.layout.versions:
        route = lab.topology.virtual_route(lab.topology.lbs[0], lab.topology.instance(name), version)
        run(lab, "client", f"ip route replace {route.network} via {route.gateway}")


def established(lab: Lab) -> set[int]:
    """Return the clients' ports of the service's established flows."""
    parts = Ctl.of(lab).json(f"flows list --service {SERVICE} --state established")["load_balancers"]
    return {flow["client_port"] for part in parts for flow in part["flows"]}
