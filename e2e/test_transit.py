"""Tests load balancers that are also a VPN server with a strict firewall, or that run a plain UDP server."""

import fcntl
import os
import socket
import struct
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import product

import pytest

from gale_lab import netns, processes
from gale_lab.cluster import Lab
from gale_lab.faults import Faults
from gale_lab.topology import CLIENTS_PORT
from tests.support import helpers
from tests.support.commands import run
from tests.support.connections import ask, connect, listen, open_socket, service_addresses
from tests.support.ctl import Ctl
from tests.support.floating import holder, wait_for_holder
from tests.support.labs import COLOCATED
from tests.support.listed_nodes import rewrite
from tests.support.startup import restart
from tests.support.threads import repeating
from tests.support.timeouts import WAIT_S, readable
from tests.support.waiting import STARTS_WITHIN_S, until

pytestmark = pytest.mark.thorough("it moves the address")

OPTIONS = COLOCATED
TWO_ARMS = replace(COLOCATED, one_arm=False, load_balancers=2, colocated=2)
SIZE, PROGRAM_PORT, UDP_PORT = 1 << 17, 2222, 5300
TUNSETIFF, TUN_WITHOUT_HEADER = 0x400454CA, 0x1001
SYSCTLS = ("net.ipv4.ip_forward", "net.ipv6.conf.all.forwarding", "net.ipv4.conf.all.rp_filter")
MASQUERADED, ROUTED, FORBIDDEN = 2, 3, 4  # The VPN's clients have addresses that end in these numbers.
FIREWALL = """table inet vpn {
    chain forward {
        type filter hook forward priority 0; policy drop
        ip saddr 10.8.0.4 reject; ip6 saddr fd08::4 reject; ct state invalid drop
        iifname vpn oifname PUBLIC accept; iifname PUBLIC oifname vpn ct state established,related accept
    }
    chain out {
        type nat hook postrouting priority 100
        oifname PUBLIC ip saddr 10.8.0.2 masquerade; oifname PUBLIC ip6 saddr fd08::2 masquerade
    }
}"""
NO_ANNOUNCEMENTS = """table netdev quiet {
    chain out { type filter hook egress device private priority 0; ether type arp meta skuid 0 drop; }
}"""  # Only gale-lb's own frames have a socket. The replies of the packet path pass.


def relay(one: int, other: int) -> None:
    """Wait briefly for packets at the two ends of a tunnel, and pass each to the opposite end."""
    for end in readable([one, other], 0.05):
        with suppress(OSError):
            os.write(other if end == one else one, os.read(end, SIZE))


def open_tunnel(*hosts: int, routes: tuple[str, ...] = ()) -> int:
    descriptor = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(descriptor, TUNSETIFF, struct.pack("16sH22x", b"vpn", TUN_WITHOUT_HEADER))
    lines = ["link set vpn mtu 1420 up"]
    lines += (f"address add 10.8.0.{host}/24 dev vpn\naddress add fd08::{host}/64 dev vpn nodad" for host in hosts)
    lines += (f"route add {route} dev vpn" for route in routes)
    subprocess.run(["ip", "-batch", "-"], input="\n".join(lines), text=True, check=True)
    return descriptor


@dataclass
class Vpn:
    """A Vpn is a TUN interface on the load balancer `server`, with a namespace of clients at its other end."""

    lab: Lab
    server: str
    namespace: str

    def connect(
        self, host: int, address: str, port: int = CLIENTS_PORT, kind: int = socket.SOCK_STREAM
    ) -> socket.socket:
        family, source = (socket.AF_INET6, f"fd08::{host}") if ":" in address else (socket.AF_INET, f"10.8.0.{host}")
        with netns.inside(self.namespace, partial(socket.socket, family, kind)) as connection:
            connection.settimeout(WAIT_S)
            connection.bind((source, 0))
            connection.connect((address, port))
            return connection.dup()

    def connect_all(
        self, stack: ExitStack, port: int = CLIENTS_PORT, kind: int = socket.SOCK_STREAM
    ) -> list[socket.socket]:
        paths = product((MASQUERADED, ROUTED), service_addresses(self.lab))
        return [stack.enter_context(self.connect(*path, port, kind)) for path in paths]

    def rules(self) -> list[str]:
        return [run(self.lab, self.server, f"ip -{version} -details rule") for version in (4, 6)]

    def await_rules(self) -> None:
        until(lambda: None if all("iif vpn" in rules for rules in self.rules()) else "the rules", 2 * WAIT_S)

    def move_to(self, name: str) -> None:
        """Return when only this load balancer answers for the address."""
        ctl, private = Ctl.of(self.lab), self.lab.topology.instance(name).private
        if holder(self.lab) != name:
            ctl(f"address move {service_addresses(self.lab)[0]} {private}")

        def answering() -> list[str]:
            return [lb.rpartition(":")[0] for lb in ctl.json("address list", code=(0, 1))[0]["answering"]]

        until(lambda: None if answering() == [str(private)] else "the move", WAIT_S)


@pytest.fixture
def vpn(lab: Lab) -> Iterator[Vpn]:
    """Make a standby the server of a VPN, while its gale-lb is running."""
    server = lab.topology.instance(helpers.others(lab, wait_for_holder(lab))[0])
    made, on_server = Vpn(lab, server.name, f"{server.namespace}-vpn"), partial(run, lab, server.name)
    public = "public" if "public" in on_server("ip -brief link") else "private"
    with ExitStack() as stack:
        netns.create(made.namespace)
        stack.callback(netns.remove, made.namespace)
        stack.callback(on_server, "sysctl " + on_server("sysctl", *SYSCTLS).replace(" ", ""))
        on_server("sysctl", *(f"{name}=1" for name in SYSCTLS))
        on_server("nft", FIREWALL.replace("PUBLIC", public))
        stack.callback(on_server, "nft delete table inet vpn")
        for name, (version, client) in product(helpers.others(lab, server.name), ((4, "10.8.0.3"), (6, "fd08::3"))):
            run(lab, name, f"ip route add {client} via {server.address(public, version)}")
            stack.callback(run, lab, name, f"ip route del {client}")
        near = netns.inside(server.namespace, partial(open_tunnel, 1))
        stack.callback(os.close, near)
        clients = partial(open_tunnel, MASQUERADED, ROUTED, FORBIDDEN, routes=tuple(service_addresses(lab)))
        far = netns.inside(made.namespace, clients)
        stack.callback(os.close, far)
        with repeating(partial(relay, near, far)):
            made.await_rules()
            yield made


def transfer(connections: list[socket.socket]) -> None:
    for connection in connections:
        assert ask(connection, f"/bytes/{SIZE}") == bytes(SIZE)
        assert ask(connection, body=bytes(SIZE)).endswith(b" %d\n" % SIZE)


def echoes(connection: socket.socket, size: int, lost: int = 0) -> bool:
    """Return whether a datagram comes back, after at most `lost` others that only discover a path's MTU."""
    for timeout_s in (*[0.3] * lost, WAIT_S):
        connection.settimeout(timeout_s)
        with suppress(TimeoutError):
            connection.send(bytes(size))
            return connection.recv(SIZE).endswith(bytes(size))
    return False


@pytest.mark.parametrize("arms", [1, pytest.param(2, marks=[pytest.mark.lab(TWO_ARMS), pytest.mark.release])])
def test_vpn_clients_reach_services_and_the_holders_programs(lab: Lab, vpn: Vpn, arms: int) -> None:
    first, kept = holder(lab), []
    with ExitStack() as stack:
        programs = {}
        for name, address in product((first, vpn.server), service_addresses(lab)):
            program = programs[name, address] = stack.enter_context(open_socket(lab, name, address))
            program.bind((address, PROGRAM_PORT))
            program.listen()
        for name in (first, vpn.server, first):
            vpn.move_to(name)
            kept += vpn.connect_all(stack)
            transfer(kept)
            assert all(echoes(client, 50) for client in vpn.connect_all(stack, kind=socket.SOCK_DGRAM))
            for client in vpn.connect_all(stack, PROGRAM_PORT):
                stack.enter_context(programs[name, client.getpeername()[0]].accept()[0]).send(b"!")
                assert client.recv(1) == b"!"
            for address in service_addresses(lab):
                with pytest.raises(ConnectionRefusedError):
                    vpn.connect(FORBIDDEN, address)


@pytest.mark.release
@pytest.mark.parametrize("holds", [False, True])
def test_large_datagrams_and_resets_reach_vpn_clients(lab: Lab, vpn: Vpn, holds: bool) -> None:
    if holds:
        vpn.move_to(vpn.server)
    with ExitStack() as stack:
        for size, client in product((1_430, 4_000), vpn.connect_all(stack, kind=socket.SOCK_DGRAM)):
            assert echoes(client, size, lost=3), size
        transfer(idle := vpn.connect_all(stack))
        Ctl.of(lab)("flows kill --service default")
        for connection in idle:
            with pytest.raises(ConnectionResetError):
                connection.recv(1)


@pytest.mark.release
@pytest.mark.discards
@pytest.mark.lab(TWO_ARMS)
def test_vpn_connections_outlive_gale_lb_and_never_guess_their_ports(lab: Lab, vpn: Vpn) -> None:
    """`--detach` discards the clients' ports, as a reboot does. A guess could join the flow of another client."""
    untouched = [run(lab, holder(lab), f"ip -{version} -details rule") for version in (4, 6)]
    with ExitStack() as stack:
        kept = vpn.connect_all(stack)
        processes.end([lab.running(vpn.server)["lb"]], WAIT_S)
        transfer(kept + vpn.connect_all(stack))
        Faults(lab).detach(vpn.server)
        assert vpn.rules() == untouched
        assert "table 17" not in run(lab, vpn.server, "ip route show table all")
        lab.start(vpn.server)
        lab.wait_routing(STARTS_WITHIN_S)
        vpn.await_rules()
        for masqueraded in kept[:2]:
            with pytest.raises(ConnectionResetError):
                ask(masqueraded, "/")
        transfer(kept[2:] + vpn.connect_all(stack))


@pytest.mark.release
@pytest.mark.discards
@pytest.mark.lab(TWO_ARMS)
def test_a_standby_that_has_booted_needs_no_announcement_to_find_the_holder(lab: Lab) -> None:
    first = wait_for_holder(lab)
    (standby,) = helpers.others(lab, first)
    run(lab, first, "nft", NO_ANNOUNCEMENTS)
    lab.stop(standby)
    Faults(lab).detach(standby)
    lab.start(standby)
    lab.wait_routing(STARTS_WITHIN_S)
    for _ in range(30):  # TCP would hide the fault, because its retries go to another server.
        with connect(lab, "client", (service_addresses(lab)[0], CLIENTS_PORT), socket.SOCK_DGRAM) as client:
            assert echoes(client, 50)


@pytest.mark.release
@pytest.mark.discards
@pytest.mark.lab(TWO_ARMS)
def test_a_listed_tunnel_is_served_too(lab: Lab, vpn: Vpn) -> None:
    rewrite(lab, lambda text: text.replace('= "public"', '= ["public", "vpn"]'), vpn.server)
    restart(lab, vpn.server)
    lab.wait_routing(STARTS_WITHIN_S)
    for name in (wait_for_holder(lab), vpn.server):
        vpn.move_to(name)
        with ExitStack() as stack:
            transfer(vpn.connect_all(stack))


def test_a_udp_server_may_leave_its_source_address_to_the_kernel(lab: Lab) -> None:
    ctl, addresses = Ctl.of(lab), service_addresses(lab)
    first = wait_for_holder(lab)
    ports = {first: UDP_PORT + 1, helpers.others(lab, first)[0]: UDP_PORT + 2}
    keys = f'--set target_port={UDP_PORT} --set protocols=["udp"] --set check={{tcp=80}}'
    keys += "".join(f" --address {address}" for address in addresses)
    for name, port in ports.items():
        ctl(f"service set on-{name} --port {port} --node {name} {keys}")
    for name, port in ports.items():
        until(lambda: None if "  healthy  " in ctl(f"service show on-{name}") else "the member", 20)  # noqa: B023
        with listen(lab, name, UDP_PORT, socket.SOCK_DGRAM) as server:
            # The last client asks its own machine's server directly.
            for (client, at), address in product((("client", port), (name, port), (name, UDP_PORT)), addresses):
                with connect(lab, client, (address, at), socket.SOCK_DGRAM) as connection:
                    connection.send(b"?")
                    server.sendto(*server.recvfrom(SIZE))
                    assert connection.recv(SIZE) == b"?"
        ctl(f"service remove on-{name} --yes")
