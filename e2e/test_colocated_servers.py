"""Tests machines that are load balancer, server and client at the same time, with strict rp_filter."""

import re
import signal
import socket
from collections.abc import Collection, Iterator
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from itertools import count
from pathlib import Path

import pytest

from gale.dataplane.hairpin.pair import VethPair
from gale_lab import processes
from gale_lab.clients.feed import python
from gale_lab.cluster import Lab
from gale_lab.faults import Faults
from tests.support import helpers
from tests.support.commands import run
from tests.support.connections import (
    Endpoint,
    ask,
    await_served_by,
    connect,
    listen,
    open_socket,
    service_endpoint,
    serving,
    web_page,
)
from tests.support.faults import HostFaults
from tests.support.floating import wait_for_holder
from tests.support.labs import COLOCATED
from tests.support.listed_nodes import edit, service_table, wait_for_members
from tests.support.timeouts import WAIT_S
from tests.support.waiting import STARTS_WITHIN_S, until_shown

pytestmark = pytest.mark.thorough("every machine is a client of every other")

OPTIONS = COLOCATED
ON_A_SITE = replace(COLOCATED, one_arm=False, site=True)
AT_OWN_ADDRESSES = replace(COLOCATED, load_balancers=2, colocated=2, floating=False, ipv6=False, agentless=True)
ALONE = replace(COLOCATED, load_balancers=1, colocated=1, floating=False, one_arm=False)
TOPOLOGIES = [
    pytest.param(2, id="site", marks=[pytest.mark.lab(ON_A_SITE), pytest.mark.release]),
    pytest.param(1, id="one-arm"),
]
RP_FILTER = "net.ipv4.conf.all.rp_filter"
SIZE, TRIES = 1 << 20, 300
ACCEPT_LOCAL = "net.ipv4.conf.lo.accept_local"


def echo(connection: socket.socket, datagram: bytes = b"?") -> bytes:
    """Send a datagram until its echo returns. The first large datagram of each side only discovers the path MTU."""
    connection.settimeout(0.1)
    for _ in range(TRIES):
        with suppress(OSError):
            connection.send(datagram)
            if (answer := connection.recv(SIZE)).endswith(datagram):
                return answer
    raise TimeoutError(f"{connection}: {len(datagram)} bytes")


def connect_to_every_server(
    lab: Lab, client: str, endpoint: Endpoint, servers: Collection[str], kind: int = socket.SOCK_STREAM
) -> Iterator[tuple[str, socket.socket]]:
    """Open connections until each of these servers has been reached, and yield one connection for each."""
    left = set(servers)
    for _ in range(TRIES):
        with connect(lab, client, endpoint, kind) as connection:
            name = (ask if kind == socket.SOCK_STREAM else echo)(connection).split()[0].decode()
            if name in left:
                left.remove(name)
                yield name, connection
        if not left:
            return
    raise AssertionError(f"{client} never reached {left} at {endpoint}")


def transfer(name: str, connection: socket.socket) -> None:
    assert ask(connection, f"/bytes/{SIZE}") == bytes(SIZE)
    assert ask(connection, body=b"x" * SIZE).decode() == f"{name} {SIZE}\n"


def reaches_all(lab: Lab, client: str, endpoint: Endpoint, servers: Collection[str]) -> None:
    for name, connection in connect_to_every_server(lab, client, endpoint, servers):
        transfer(name, connection)
    for name, connection in connect_to_every_server(lab, client, endpoint, servers, socket.SOCK_DGRAM):
        assert echo(connection, b"x" * 4_000).startswith(name.encode())


@pytest.fixture(autouse=True)
def _strict_rp_filter(lab: Lab) -> Iterator[None]:
    before = {lb.name: run(lab, lb.name, f"sysctl -n {RP_FILTER}") for lb in lab.topology.lbs}
    for name in before:
        run(lab, name, f"sysctl {RP_FILTER}=1")
    yield
    for name, value in before.items():
        run(lab, name, f"sysctl {RP_FILTER}={value}")


def names_and_endpoints(lab: Lab) -> tuple[list[str], list[Endpoint]]:
    """Return the load balancers' names, and the endpoints at which the first one serves."""
    return [lb.name for lb in lab.topology.lbs], [
        service_endpoint(lab, version=version) for version in lab.topology.layout.versions
    ]


def route_through(lab: Lab, client: str, name: str, address: str) -> None:
    gateway = lab.topology.instance(name).address("private", 6 if ":" in address else 4)
    run(lab, client, f"ip route replace {address} via {gateway}")


@pytest.mark.leaves_healthy
@pytest.mark.parametrize("interfaces", TOPOLOGIES)
def test_every_machine_reaches_every_server(lab: Lab, interfaces: int) -> None:
    names, service_endpoints = names_and_endpoints(lab)
    servers, holder = [*names, "node-0"], wait_for_holder(lab)
    for endpoint in service_endpoints:
        for client in (lab.topology.usual_client.name, *names):
            reaches_all(lab, client, endpoint, servers)
        for gateway in (holder, helpers.others(lab, holder)[0])[:interfaces]:
            route_through(lab, "node-0", gateway, endpoint[0])
            reaches_all(lab, "node-0", endpoint, servers)
        run(lab, "node-0", f"ip route del {endpoint[0]}")


@pytest.mark.parametrize("kind", [socket.SOCK_DGRAM, pytest.param(socket.SOCK_STREAM, marks=pytest.mark.release)])
@pytest.mark.parametrize("machines", [2, pytest.param(1, marks=[pytest.mark.lab(ALONE), pytest.mark.release])])
def test_a_snat_port_may_be_in_use_on_the_servers_machine(lab: Lab, machines: int, kind: socket.SocketKind) -> None:
    """The servers listen on all addresses. A client's port leads to the same SNAT port for each of them."""
    ports, protocol = count(7_500 + 100 * kind), "udp" if kind == socket.SOCK_DGRAM else "tcp"

    def snat_port_at(name: str, server: socket.socket, client_port: int) -> int:
        port, keys = next(ports), f'protocols = ["{protocol}"]\ncheck.ping = true'
        member = str(lab.topology.instance(name).private)
        edit(lab, lambda text: text + service_table(f"at-{port}", port, server.getsockname()[1], member, keys))
        wait_for_members(lab, [f"at-{port}"], 1)
        with open_socket(lab, "client", member, kind) as client:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            client.bind(("", client_port))
            client.connect(service_endpoint(lab, port))
            client.send(b"?")
            with server.accept()[0] if protocol == "tcp" else server.dup() as accepted:
                peer = accepted.recvfrom(1)[1] or accepted.getpeername()
                accepted.sendto(b"!", peer)
                assert client.recv(1) == b"!"
        return peer[1]

    holder = wait_for_holder(lab) if machines > 1 else "lb-0"
    for number, name in enumerate([holder, *helpers.others(lab, holder)][:machines]):
        with listen(lab, name, 7_400, kind) as first, listen(lab, name, 7_401, kind) as second:
            taken = snat_port_at(name, first, 40_000 + number)
            with listen(lab, name, taken, kind) as local:
                snat_ports = {snat_port_at(name, server, 40_000 + number) for server in (second, local)}
                if machines > 1 and protocol == "udp":  # A local client with that port still gets its own replies.
                    assert snat_ports == {taken}
                    local.sendto(b"?", (f"::ffff:{lab.topology.sources[0]}", 7_401))
                    second.sendto(b"direct", second.recvfrom(1)[1])
                    assert local.recv(9) == b"direct"


@pytest.mark.release
@pytest.mark.parametrize("interfaces", TOPOLOGIES)
def test_connections_survive_the_death_of_any_machine(lab: Lab, faults: HostFaults, interfaces: int) -> None:
    names, service_endpoints = names_and_endpoints(lab)
    for holds in (False, True):
        holder = wait_for_holder(lab)
        victim = holder if holds else helpers.others(lab, holder)[0]
        alive = [name for name in names if name != victim]
        paths = [
            (client, endpoint) for client in (lab.topology.usual_client.name, *alive) for endpoint in service_endpoints
        ]
        with ExitStack() as stack:
            kept = [
                (name, stack.enter_context(connection.dup()))
                for client, endpoint in paths
                for name, connection in connect_to_every_server(lab, client, endpoint, alive)
            ]
            faults.power_off(victim)
            for name, connection in kept:
                transfer(name, connection)
        helpers.wait_removed(lab, victim, alive, within_s=20)
        for client, endpoint in paths:
            reaches_all(lab, client, endpoint, alive)
        if not holds:
            faults.repair()
            lab.start(victim)
            lab.wait_routing(STARTS_WITHIN_S)


@pytest.mark.release
@pytest.mark.discards
@pytest.mark.lab(AT_OWN_ADDRESSES)
def test_servers_with_the_address_and_port_of_the_service(lab: Lab) -> None:
    """Checks and the other load balancer's flows must reach the server, while clients must reach the service."""
    names, _ = names_and_endpoints(lab)
    for name in names:
        edit(lab, lambda text: text.replace("clients_port = 8080", "clients_port = 80"), name)
    servers = [*names, "node-0"]
    for lb in lab.topology.lbs:
        await_served_by(lab, (str(lb.private), 80), *servers)
        for client in ("client", lb.name):
            reaches_all(lab, client, (str(lb.private), 80), servers)
    processes.kill([lab.running("lb-0")["server"]])
    helpers.wait_removed(lab, "lb-0", within_s=20)
    reaches_all(lab, "lb-0", (str(lab.topology.lbs[0].private), 80), servers[1:])


@pytest.mark.release
@pytest.mark.discards
@pytest.mark.lab(ALONE)
def test_one_load_balancer_with_gale_node_and_two_public_interfaces(lab: Lab, tmp_path: Path) -> None:
    _, service_endpoints = names_and_endpoints(lab)
    servers, config = ["lb-0", "node-0"], lab.store.config("lb-0")
    for endpoint in service_endpoints:
        route_through(lab, "node-0", "lb-0", endpoint[0])
        for client in ("client", *servers):
            reaches_all(lab, client, endpoint, servers)

    processes.end([lab.running("lb-0")["lb"]], WAIT_S)
    reaches_all(lab, "lb-0", service_endpoints[0], servers)

    text = re.sub(r"virtual_addresses.*|\[\[node\]\]\n(.+\n)+", "", config.read_text())
    config.write_text(text.replace('= "public"', '= ["public", "second"]'))
    lab.start("lb-0")
    await_served_by(lab, service_endpoints[0], "node-0", client="lb-0")
    assert "there is no interface second" in lab.log("lb-0")
    run(lab, "lb-0", f"ip link add second type veth peer second netns {lab.topology.client.namespace}")
    for name, address in (("lb-0", "10.77.30.1"), ("client", "10.77.30.2")):
        run(lab, name, f"ip address add {address}/24 dev second")
        run(lab, name, "ip link set second up")
    (tmp_path / "node.toml").write_text(lab.store.config("node-0").read_text().replace("node-0", "beside"))
    agent = python("gale.cli.node", "--config", str(tmp_path / "node.toml"))
    with serving(lab, "lb-0", agent, lab.store.log("node-1")):
        second = "10.77.30.1", service_endpoints[0][1]
        await_served_by(lab, second, *servers)
        reaches_all(lab, "client", second, servers)
        pair = VethPair("public")
        for damage in (f"ip link del {pair.near}", "tc qdisc del dev lo clsact", f"sysctl {ACCEPT_LOCAL}=0"):
            run(lab, "lb-0", damage)
            await_served_by(lab, second, *servers, client="lb-0")

        # Give another interface the name that one end of the veth pair needs.
        gale_lb, page = lab.running("lb-0")["lb"], partial(web_page, lab, "lb-0")
        processes.send(gale_lb, signal.SIGSTOP)
        run(lab, "lb-0", f"ip link del {pair.near}")
        run(lab, "lb-0", f"ip link property add dev lo altname {pair.far}")
        processes.send(gale_lb, signal.SIGCONT)
        until_shown(partial(page, "/readyz"), "is missing, so l4 serves only clients on public", WAIT_S)
        until_shown(partial(page, "/metrics"), 'gale_trouble{part="machine"} 1', WAIT_S)
        run(lab, "lb-0", f"ip link property del dev lo altname {pair.far}")
        until_shown(partial(page, "/metrics"), 'gale_trouble{part="machine"} 0', WAIT_S)
        await_served_by(lab, second, *servers)

    lab.stop("lb-0")
    Faults(lab).detach("lb-0")
    assert "gale" not in run(lab, "lb-0", "ip -brief link")
    assert "mtu" not in run(lab, "lb-0", "ip route show table local")
    assert "clsact" not in run(lab, "lb-0", "tc qdisc")
    assert run(lab, "lb-0", f"sysctl -n {ACCEPT_LOCAL}") == "0\n"
