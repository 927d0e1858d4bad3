"""Test the probes and observations of the public network against a real neighbour, which is also the client."""

import asyncio
import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, replace
from itertools import product
from pathlib import Path

import pytest

from gale.core.config.shared_config import FloatingAddress
from gale.core.floating.evidence.traffic import Traffic
from gale.dataplane.encoding import packets
from gale.dataplane.floating.public_network import PublicNetwork
from gale.dataplane.manager import DataplaneManager
from gale.dataplane.settings import DataplaneSettings, Listener, ListenerOption, Splicing
from tests.packet.live import DNS, DNS_ON_NODES, WEB, WEB_ON_NODES, add_node, reachable, with_private_card
from tests.packet.network import (
    CLIENT,
    CLIENT6,
    NODE,
    NODE6,
    PUBLIC,
    PUBLIC6,
    Network,
    eventually,
    namespace,
    network,
    one_arm,
    raw_socket,
)
from tests.packet.restarts import until
from tests.packet.two_balancers import FIRST, FLOATING, FLOATING6, FOR_EVER_MS, SOURCE, SOURCE6, in_ms, resolve_mac
from tests.support.timeouts import WAIT_S

pytestmark = [pytest.mark.timeout(240), pytest.mark.thorough("waits")]

RANGED, RANGED6, ABSENT, ABSENT6 = "198.51.100.65", "2001:db8:1::65", "198.51.100.9", "2001:db8:1::9"
SPLICED, PROXIED = 81, 82
SILENCE_S = 0.03
ADDRESS = FloatingAddress((FLOATING, FLOATING6), (SOURCE, SOURCE6), ranges=(f"{RANGED}/32", f"{RANGED6}/128"))
TWO_ARMS = replace(
    FIRST,
    floating=(ADDRESS,),
    listeners=(
        *FIRST.listeners,
        *(Listener("web", address, WEB, "tcp", WEB_ON_NODES) for address in (RANGED, RANGED6)),
        Listener("web", FLOATING, SPLICED, "tcp", WEB_ON_NODES, cookies=Splicing.COOKIES_ALWAYS),
        Listener("web", FLOATING, PROXIED, "tcp", WEB_ON_NODES, options=ListenerOption.PROXY_PROTOCOL),
    ),
)
ONE_ARM = replace(
    TWO_ARMS, public_interface="arm", private_interface="arm", floating=(replace(ADDRESS, source=ADDRESS.public),)
)
SOURCES = [*product([CLIENT], ["", FLOATING, RANGED]), *product([CLIENT6], ["", FLOATING6, RANGED6])]


@dataclass
class Machine:
    net: Network
    manager: DataplaneManager
    public: PublicNetwork

    def probe(self, neighbour: str, source: str = "", by_ping: bool = False, timeout_s: float = WAIT_S) -> bool | None:
        return asyncio.run(self.public.probe(neighbour, source, by_ping, timeout_s))

    def ip(self, command: str) -> None:
        self.net.ip(self.net.balancer, *command.split())
        self.manager.refresh_neighbours()


@contextmanager
def running(settings: DataplaneSettings) -> Iterator[Machine]:
    with (one_arm if settings.public_interface == "arm" else network)() as net, ExitStack() as stack:
        if settings == TWO_ARMS:  # A packet socket does not see the replies that XDP forwards.
            with_private_card(net)
        with namespace(net.balancer):
            manager = stack.enter_context(closing(DataplaneManager(settings, lambda settings: settings)))
            add_node(manager.inspection)
            manager.attach()
            eventually(lambda: reachable(manager.inspection))
            manager.serve_address(0, FOR_EVER_MS)
        # The client answers IPv6 probes from its link-local address, which is tentative at first.
        eventually(lambda: net.ip(net.client, "-6", "address", "show", "scope", "link", "-tentative"))
        yield Machine(net, manager, stack.enter_context(closing(PublicNetwork(manager))))


@pytest.fixture(
    scope="module",
    params=[
        pytest.param(replace(TWO_ARMS, hook="tc"), id="tc"),
        pytest.param(TWO_ARMS, id="xdp", marks=pytest.mark.thorough("loads more programs")),
        pytest.param(replace(ONE_ARM, hook="tc"), id="tc-one-arm", marks=pytest.mark.release),
        pytest.param(ONE_ARM, id="xdp-one-arm", marks=pytest.mark.release),
    ],
)
def shared_machine(bpf: None, request: pytest.FixtureRequest) -> Iterator[Machine]:
    with running(request.param) as machine:
        yield machine


@pytest.fixture
def machine(shared_machine: Machine) -> Iterator[Machine]:
    with namespace(shared_machine.net.balancer):
        shared_machine.manager.serve_address(0, FOR_EVER_MS)
        yield shared_machine


@contextmanager
def arp_requests(net: Network) -> Iterator[list[bytes]]:
    """Collect the destination MAC addresses of the requests for the client's address. The list is filled at the end."""
    with namespace(net.client):
        capture = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.htons(0x0806))
    destinations: list[bytes] = []
    with capture:
        yield destinations
        with suppress(BlockingIOError):
            while frame := capture.recv(100):
                if frame[21] == 1 and frame[38:42] == socket.inet_aton(CLIENT):
                    destinations.append(frame[:6])


@pytest.mark.parametrize("by_ping", [False, True])
def test_a_neighbour_replies_to_every_source_right_after_a_move(machine: Machine, by_ping: bool) -> None:
    machine.manager.serve_address(0, 0)
    machine.manager.serve_address(0, FOR_EVER_MS)
    before = machine.manager.inspection.verdicts()["probe_answered"]
    for neighbour, source in SOURCES:
        assert machine.probe(neighbour, source, by_ping) is True, (neighbour, source)
    # The kernel gets only those replies that it may have asked for itself.
    assert machine.manager.inspection.verdicts()["probe_answered"] - before == (6 if by_ping else 4)


def test_a_reply_counts_only_for_its_own_probe(machine: Machine) -> None:
    async def probe_all() -> list[bool | None]:
        absent = (machine.public.probe(other, "", False, SILENCE_S) for other in (ABSENT, ABSENT6))
        present = (machine.public.probe(other, "", False, WAIT_S) for other in (CLIENT, CLIENT6))
        return await asyncio.gather(*absent, *present)

    assert asyncio.run(probe_all()) == [False, False, True, True]


def test_a_filtered_address_fails_and_causes_no_broadcast(machine: Machine) -> None:
    net = machine.net
    assert machine.probe(CLIENT)
    net.ip(net.client, "route", "add", "blackhole", FLOATING)
    with arp_requests(net) as destinations:
        results = [machine.probe(CLIENT, "", True), machine.probe(CLIENT, FLOATING, True, SILENCE_S)]
        results += machine.probe(CLIENT), machine.probe(CLIENT)
    net.ip(net.client, "route", "del", "blackhole", FLOATING)
    assert results == [True, False, True, True]
    assert [mac == packets.BROADCAST for mac in destinations] == [False, False]


def test_a_floating_source_needs_a_lease_from_start_to_end(machine: Machine) -> None:
    machine.manager.serve_address(0, in_ms(20))
    assert machine.probe(ABSENT, FLOATING, timeout_s=SILENCE_S) is None
    with arp_requests(machine.net) as destinations:
        for source, by_ping in product((FLOATING, RANGED, ABSENT), (False, True)):
            assert machine.probe(CLIENT, source, by_ping) is None
    assert not destinations
    assert machine.probe(CLIENT) is True


def test_routers_follow_the_routes_and_reply(machine: Machine) -> None:
    interface = machine.manager.settings.public_interface
    machine.net.ip(machine.net.client, "address", "add", "fe80::1/64", "dev", "eth0", "nodad")
    routes = f"192.0.2.0/24 via {ABSENT}", f"10.8.0.0/16 via {PUBLIC}", f"default via {CLIENT}", "::/0 via fe80::1"
    for route in routes:
        machine.ip(f"route add {route} dev {interface}")
    assert machine.public.routers() == [CLIENT, "fe80::1", ABSENT]
    for source, by_ping in product(("", FLOATING6), (False, True)):
        assert machine.probe("fe80::1", source, by_ping) is True
    for route in routes:
        machine.ip(f"route del {route} dev {interface}")
    assert not machine.public.routers()


@pytest.mark.parametrize("until_ms", [0, FOR_EVER_MS], ids=["standby", "holder"])
def test_askers_are_listed_newest_first(machine: Machine, until_ms: int) -> None:
    machine.manager.serve_address(0, until_ms)
    for target, asker in (FLOATING, CLIENT), (FLOATING6, CLIENT6), (RANGED, CLIENT), (RANGED6, CLIENT6):
        resolve_mac(machine.net, machine.net.client, target, within_s=0)
        eventually(lambda: machine.public.askers()[:1] == [asker])  # noqa: B023


def test_load_balancers_and_unspecified_senders_are_no_askers(machine: Machine) -> None:
    peer, stranger = b"\2peer1", b"\2other"
    with raw_socket(machine.net.client) as out:
        out.send(packets.solicitation(stranger, b"", "0.0.0.0", PUBLIC))
        out.send(packets.solicitation(stranger, b"", "::", FLOATING6))
        out.send(packets.solicitation(stranger, b"", ABSENT6, PUBLIC6))
        out.send(packets.solicitation(peer, b"", ABSENT, FLOATING))
        eventually(lambda: ABSENT in machine.public.askers())
        assert not {"0.0.0.0", "::", ABSENT6} & set(machine.public.askers())
        out.send(packets.probe(peer, FLOATING)[0])
        eventually(lambda: ABSENT not in machine.public.askers())


@pytest.mark.parametrize(
    ("address", "port"), [(FLOATING, WEB), (FLOATING6, WEB), (FLOATING, SPLICED), (FLOATING, PROXIED)]
)
def test_only_handshakes_from_the_public_side_count(machine: Machine, address: str, port: int) -> None:
    net, key = machine.net, (FLOATING, 6 if ":" in address else 4)
    for prefix in ("0.0.0.0/0", "::/0"):  # With one arm, the node replies to the public address.
        net.ip(net.node, "route", "replace", prefix, "dev", "eth0")
    before = machine.public.served_clients()
    with replace(net, client=net.balancer).connection(address, port):
        assert machine.public.served_clients() == before
    with net.connection(address, port):
        assert machine.public.served_clients() == {**before, key: before[key] + 1}


def test_syns_and_datagrams_do_not_count(machine: Machine) -> None:
    net, before = machine.net, machine.public.served_clients()
    net.ip(net.node, "route", "replace", "default", "dev", "eth0")
    with net.datagrams(net.node, NODE, DNS_ON_NODES) as node, net.datagrams(net.client, CLIENT) as client:
        for _ in range(2):
            client.sendto(b"?", (FLOATING, DNS))
            node.sendto(*node.recvfrom(1))
            client.recv(1)
    with pytest.raises((ConnectionRefusedError, TimeoutError)):
        net.connect(WEB, SILENCE_S, FLOATING)
    assert machine.public.served_clients() == before


@contextmanager
def sampling(machine: Machine) -> Iterator[dict[tuple[str, int], bool]]:
    """Collect the addresses that serve clients. The result is filled at the end."""
    interface, found = machine.manager.settings.public_interface, {}
    machine.public.sample(interface, [FLOATING, FLOATING6])
    yield found
    found |= Traffic().serving(machine.public.sample(interface, []), {NODE, NODE6})


@pytest.mark.parametrize(("address", "node", "client"), [(FLOATING, NODE, CLIENT), (FLOATING6, NODE6, CLIENT6)])
@pytest.mark.parametrize("is_local", [False, True], ids=["service", "local program"])
def test_only_answered_traffic_is_evidence(
    machine: Machine, address: str, node: str, client: str, is_local: bool
) -> None:
    net = machine.net
    for prefix in ("0.0.0.0/0", "::/0"):
        net.ip(net.node, "route", "replace", prefix, "dev", "eth0")
    host, bound = (net.balancer, address) if is_local else (net.node, node)
    web, web_there, dns, dns_there = (999,) * 4 if is_local else (WEB, WEB_ON_NODES, DNS, DNS_ON_NODES)
    with net.datagrams(host, bound, dns_there) as server, net.datagrams(net.client, client) as asking:
        with sampling(machine) as unanswered:
            asking.sendto(b"?", (address, 998))
            asking.sendto(b"?", (address, dns))
            question = server.recvfrom(1)
            with pytest.raises((ConnectionRefusedError, TimeoutError)):
                net.connect(998, SILENCE_S, address)
        with sampling(machine) as answered:
            server.sendto(*question)
            asking.recv(1)
    with sampling(machine) as connected, replace(net, node=host).connection(address, web, web_there) as (near, far):
        for _ in range(2):
            far.send(b"hello")
            near.recv(5)
    assert (unanswered, answered, connected) == ({}, {(address, dns): False}, {(address, web): True})


def test_silence_counts_only_against_an_address_in_a_subnet_of_the_link(machine: Machine, monkeypatch) -> None:
    assert machine.probe(ABSENT6, FLOATING6, timeout_s=SILENCE_S) is False
    (link,) = machine.manager.public_side.links.links_to(ABSENT6)
    monkeypatch.setattr(machine.manager.public_side.links, "links_to", lambda _: [replace(link, addresses=())])
    assert machine.probe(ABSENT6, FLOATING6, timeout_s=SILENCE_S) is None


@pytest.mark.release
def test_an_interface_without_addresses_can_probe_within_its_budget(bpf: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """The programs serve only IPv4 in mode l2, and the kernel's reverse path filter would refuse every reply."""
    listeners = (Listener("web", FLOATING, WEB, "tcp", WEB, "l2"), Listener("dns", FLOATING, DNS, "udp", DNS, "l2"))
    settings = replace(FIRST, listeners=listeners, arp_per_second=10)
    with running(settings) as machine, namespace(machine.net.balancer):
        machine.ip(f"route add default via {CLIENT}")
        assert machine.public.routers() == [CLIENT]
        machine.ip("address flush dev public")
        Path("/proc/sys/net/ipv4/conf/all/rp_filter").write_text("1")
        now_ms = in_ms(2_000)  # The first announcements no longer count then, and the budget is not renewed meanwhile.
        monkeypatch.setattr("gale.dataplane.floating.announcer._now_ms", lambda: now_ms)
        assert [machine.probe(CLIENT) for _ in range(5)] == [True, True, True, True, None]
        assert machine.probe(CLIENT6) is True
        assert machine.probe(CLIENT, FLOATING, by_ping=True) is True
        assert machine.probe(CLIENT, by_ping=True) is None
        machine.ip("link set public down")
        assert machine.probe(CLIENT) is False


@pytest.mark.release
def test_everything_survives_a_new_interface_and_new_programs(bpf: None) -> None:
    async def scenario(machine: Machine) -> None:
        net, manager, public = machine.net, machine.manager, machine.public
        with net.connection(FLOATING):
            assert await public.probe(CLIENT, FLOATING, False, WAIT_S)
        programs = manager.inspection
        net.ip(net.balancer, "link", "del", "public")
        assert await public.probe(CLIENT, "", False, SILENCE_S) is False
        net.add_link("public", (PUBLIC, PUBLIC6), net.client, "eth0", (CLIENT, CLIENT6))
        await until(manager, lambda: manager.inspection is not programs)
        assert public.served_clients() == {(FLOATING, 4): 1, (FLOATING, 6): 0}
        assert public.askers() == [CLIENT]
        assert await public.probe(CLIENT, FLOATING, False, WAIT_S)

    with running(FIRST) as machine, namespace(machine.net.balancer):
        asyncio.run(scenario(machine))
