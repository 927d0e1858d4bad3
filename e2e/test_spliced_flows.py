"""Tests what a cluster does with connections whose handshake gale has answered, and how it reports a SYN flood."""

import socket
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial

import pytest

from gale_lab.cluster import Lab
from tests.packet.live import receive, send_both_directions
from tests.support import helpers
from tests.support.both_ends import (
    PORT,
    SERVICE,
    Connection,
    accept_client,
    assert_ended,
    connect_to_each,
    established,
    servers,
    set_service,
)
from tests.support.client_hello import client_hello
from tests.support.connections import connect, open_socket, service_addresses, web_page
from tests.support.ctl import Ctl
from tests.support.faults import HostFaults
from tests.support.floating import wait_for_standbys
from tests.support.labs import COLOCATED
from tests.support.timeouts import WAIT_S
from tests.support.waiting import STARTS_WITHIN_S, until

pytestmark = pytest.mark.release

OPTIONS = COLOCATED
NODES = ["node-0"]
NAMED, NAMED_PORT = "by-name", 7002
SERVER_NAME = "shop.example.com"


@contextmanager
def named_service(lab: Lab) -> Iterator[None]:
    """Add a service with a server name on another port, with the same server."""
    ctl = Ctl.of(lab)
    where = " ".join(f"--address {address}" for address in service_addresses(lab))
    keys = f"--set check={{tcp=80}} --set server_names={SERVER_NAME}"
    ctl(f"service set {NAMED} --port {NAMED_PORT} --target-port 7001 --node {NODES[0]} {where} {keys}")
    try:
        yield
    finally:
        ctl(f"service remove {NAMED}")


def connect_by_name(lab: Lab, listening: dict[socket.socket, str], stack: ExitStack) -> list[Connection]:
    """Open a connection to the named service by each of its addresses."""
    made = []

    def try_once(address: str) -> str | None:
        with ExitStack() as ends, suppress(ConnectionRefusedError):
            client = ends.enter_context(connect(lab, "client", (address, NAMED_PORT)))
            client.sendall(client_hello(SERVER_NAME))
            node, server = accept_client(listening)
            ends.enter_context(server).settimeout(WAIT_S)
            assert receive(server, len(client_hello(SERVER_NAME))) == client_hello(SERVER_NAME)
            made.append(Connection(node, client, server))
            stack.push(ends.pop_all())
            return None
        return f"{address} refuses connections"

    for address in service_addresses(lab):
        until(partial(try_once, address), STARTS_WITHIN_S, 0.1)
    return made


def wait_for_cookies(lab: Lab, service: str, port: int) -> None:
    """Wait until every load balancer has the programs that splice, and has a node for the service."""

    def missing() -> str | None:
        for lb in lab.topology.lbs:
            if web_page(lab, lb.name, "/readyz") != "ready\n":
                return f"{lb.name} is not ready"
        if f'gale_service_nodes{{service="{service}"}} 1' not in web_page(lab, "lb-0", "/metrics"):
            return f"{service} has no node"
        with open_socket(lab, "client", service_addresses(lab)[0]) as client:
            client.connect_ex((service_addresses(lab)[0], port))
        return None if cookies_sent(lab) > before else "no SYN has got a cookie"

    before = cookies_sent(lab)
    until(missing, STARTS_WITHIN_S, 0.1)


def cookies_sent(lab: Lab) -> float:
    lines = (line for lb in lab.topology.lbs for line in web_page(lab, lb.name, "/metrics").splitlines())
    return sum(float(line.split()[-1]) for line in lines if 'verdict="cookie_sent"' in line)


def assert_transfers(connections: list[Connection]) -> None:
    data = bytes(range(256)) * 400
    for connection in connections:
        assert send_both_directions(connection.client, connection.server, data) == (data, data)


def test_spliced_connections_survive_the_death_of_the_holder(lab: Lab, faults: HostFaults) -> None:
    with ExitStack() as stack:
        stack.enter_context(named_service(lab))
        wait_for_cookies(lab, NAMED, NAMED_PORT)
        listening = stack.enter_context(servers(lab, NODES))
        set_service(lab, NODES, "--set syn_cookies=always")
        wait_for_standbys(lab)
        cookies = cookies_sent(lab)
        connections = [*connect_to_each(lab, listening, stack), *connect_by_name(lab, listening, stack)]
        until(lambda: None if cookies_sent(lab) >= cookies + len(connections) else "too few cookies", WAIT_S, 0.1)
        assert_transfers(connections)
        assert established(lab) == {connection.client.getsockname()[1] for connection in connections[:2]}

        holder = helpers.holder(lab)
        faults.block_replication(holder)
        connections += connect_by_name(lab, listening, stack)  # Only the kernel can replicate these.
        faults.isolate(holder)
        lab.kill(holder)
        assert_transfers(connections)
        assert helpers.holder(lab, other_than=holder)

        faults.repair()
        lab.start(holder)
        lab.wait_routing(STARTS_WITHIN_S)
        Ctl.of(lab)(f"service change {SERVICE} idle_timeout=1s")
        assert_ended(lab, connections[:2], "idle_timeout")
        assert_transfers(connections[2:])


def test_a_flood_is_absorbed_and_reported(lab: Lab) -> None:
    def flood_until_reported() -> str | None:
        at = f"{service_addresses(lab)[0]}:{PORT}"
        assert not lab.run(
            "client", [sys.executable, "-m", "e2e.faults.flood", "--at", at, "--count", "500"]
        ).returncode
        return None if reported() else "no flood is reported"

    def reported() -> bool:
        return f'gale_service_syn_flood{{service="{SERVICE}"}} 1' in web_page(lab, holder, "/metrics")

    with servers(lab, NODES) as listening, ExitStack() as stack:
        set_service(lab, NODES, "--set syn_cookies=auto")
        before = connect_to_each(lab, listening, stack)
        holder = helpers.holder(lab)
        ended = helpers.logged(lab, holder, "SYN flood has ended")
        assert not reported()
        until(flood_until_reported, STARTS_WITHIN_S, 0.1)
        assert f"SYN flood: many clients of service {SERVICE}" in str(Ctl.of(lab).json("cluster status"))
        assert_transfers([*before, *connect_to_each(lab, listening, stack)])
        until(lambda: "the flood is still reported" if reported() else None, STARTS_WITHIN_S, 0.1)
        until(lambda: None if helpers.logged(lab, holder, "SYN flood has ended") == ended + 1 else "one log line", 5)
