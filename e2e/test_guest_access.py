"""Tests that access lists and bans see the own addresses of a pair's guests, although those are masqueraded."""

import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import product
from pathlib import Path

import pytest

from e2e.placement.endpoints import connect, exchange, transfer, use_all
from e2e.placement.site import VERSIONS, Setup, Site, running_site
from gale_lab.topology import address, network
from tests.support.ctl import Ctl
from tests.support.labs import lab_prefix
from tests.support.timeouts import WAIT_S
from tests.support.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.timeout(600)]
BRIDGED, ROUTED = 30, 31  # Each machine has a guest in each of these networks, behind a bridge and behind a veth.
Guests = dict[tuple[str, int], Path]


def add_guest(site: Site, machine: str, net: int) -> Path:
    name = f"guest-{net}-{machine}"
    site.lab.store.owned.make(f"{site.lab.prefix}-{name}")
    host = [f"ip link add guest{net} up type veth peer eth0 netns {site.lab.prefix}-{name}"]
    inside = ["sysctl -qw net.ipv6.conf.eth0.{disable_ipv6,accept_dad}=0; ip link set eth0 up"]
    link = "inner" if net == BRIDGED else f"guest{net}"
    if net == BRIDGED:
        host.append(f"ip link add inner up type bridge; ip link set guest{net} master inner")
    host.append(f"sysctl -qw net.ipv6.conf.{link}.{{disable_ipv6,accept_dad}}=0")
    for version, bits in zip(VERSIONS, (24, 64), strict=True):
        gateway, own = address(net, 1, version), address(net, 2, version)
        inside.append(f"ip address add {own}/{bits} dev eth0; ip route add default via {gateway}")
        routed = f"ip address add {gateway} dev {link}; ip route add {own} dev {link}"
        host.append(f"ip address add {gateway}/{bits} dev {link}" if net == BRIDGED else routed)
    site.sh(site.namespace(machine), "\n".join(host))
    site.sh(site.namespace(name), "\n".join(inside))
    return site.namespace(name)


@pytest.fixture(scope="module", params=[True, False], ids=["one arm", "two arms"])
def placed(request: pytest.FixtureRequest) -> Iterator[tuple[Site, Guests]]:
    with running_site(Setup(one_arm=request.param), lab_prefix("gale-guests")) as site:
        guests = {place: add_guest(site, *place) for place in product(site.machines, (BRIDGED, ROUTED))}
        site.start_gale()
        site.holder()
        site.await_members(site.shared_servers)
        yield site, guests


def is_served(site: Site, client: Path, version: int, kind: int) -> bool:
    server = site.server("another machine")
    try:
        to = site.addresses[VERSIONS.index(version)], site.ports[server]
        with connect(client, to, kind, silence_s=0.5) as connection:
            for _ in range(2):
                (transfer if kind == socket.SOCK_STREAM else exchange)(connection, server.name, 100)
    except OSError:
        return False
    return True


def await_access(site: Site, served: list[Path], refused: list[Path]) -> None:
    def mismatch() -> str | None:
        for client, version, kind in product(served + refused, VERSIONS, (socket.SOCK_STREAM, socket.SOCK_DGRAM)):
            if is_served(site, client, version, kind) != (client in served):
                return f"{client.name}, IPv{version}, {kind!r}: {'refused' if client in served else 'served'}"
        return None

    until(mismatch, within_s=40, pause_s=0.1)


def networks(*nets: int) -> str:
    return ",".join(str(network(net, version)) for net in nets for version in VERSIONS)


def test_guests_are_judged_by_their_own_addresses(placed: tuple[Site, Guests]) -> None:
    site, guests = placed
    ctl, server = Ctl.of(site.lab), site.server("another machine")
    bridged, routed = ([guests[machine, net] for machine in site.machines] for net in (BRIDGED, ROUTED))
    hosts = [site.namespace(machine) for machine in site.machines]
    await_access(site, bridged + routed + hosts, [])

    def open_from(clients: list[Path]) -> list[tuple[socket.socket, str]]:
        paths = product(clients, VERSIONS)
        opened = [
            (stack.enter_context(site.connect(client, server, version)), server.name) for client, version in paths
        ]
        use_all(opened)
        time.sleep(1)  # The standby learns that they are established.
        return opened

    def listed_connections() -> int:
        return sum("/tcp" in line and "established" in line for line in ctl("flows list").splitlines())

    def expect_resets(connections: list[tuple[socket.socket, str]]) -> None:
        for connection, _ in connections:
            connection.settimeout(WAIT_S)
            with pytest.raises(ConnectionResetError):
                connection.recv(1)

    with ExitStack() as stack:
        kept, ended = open_from(bridged), open_from(routed + hosts)
        ctl("service change --yes", server.name, f"allow={networks(BRIDGED)}")
        expect_resets(ended)
        until(lambda: None if listed_connections() == len(kept) else "the holder has further flows", WAIT_S, 0.5)
        await_access(site, bridged, routed + hosts)
        use_all(kept)

        for host in hosts:  # A program cannot give its packets the mark of a checked guest.
            site.sh(host, "sysctl -qw net.ipv4.ip_default_ttl=255 net.ipv6.conf.{lo,private}.hop_limit=255")
        await_access(site, [], hosts)

        site.move()
        use_all(kept)
        ctl("service change --yes", server.name, "allow=0.0.0.0/0,::/0", f"deny={networks(ROUTED)}")
        await_access(site, bridged + hosts, routed)
        ctl("client ban", *networks(BRIDGED).split(","))
        expect_resets(kept)
        await_access(site, hosts, bridged)
        ctl("client unban", *networks(BRIDGED).split(","))

    # With different lists behind server names, the holder selects the service, and a guest's machine has to follow.
    member, addresses = site.own_addresses(site.machines[0])[0], ",".join(site.addresses)
    options = "--port", site.ports[server], "--address", addresses, "--node", member
    ctl("service set --yes named --set server_names=named.example --set allow=0.0.0.0/0,::/0", *options)

    def handshake_failure() -> str | None:
        try:
            for guest in routed:
                site.connect(guest, server).close()
        except OSError as error:
            return str(error)
        return None

    until(handshake_failure, 60, 0.1)  # gale answers everybody once it reads the names.
    await_access(site, bridged, routed)
