"""Test the PROXY protocol between real TCP stacks, which verify every checksum.

A client must not be able to replay a real kernel's SYN cookies to start a connection with its own PROXY header.
"""

import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, suppress
from dataclasses import dataclass
from ipaddress import ip_address
from itertools import product
from pathlib import Path

import pytest

from gale.dataplane.dataplane import BpfDataplane
from gale.dataplane.settings import ListenerOption
from tests.packet.balancer import with_listeners
from tests.packet.live import SETTINGS, WEB, WEB_ON_NODES, receive, started
from tests.packet.network import PUBLIC, PUBLIC6, Network, eventually, namespace
from tests.packet.oracle.parse import ACK
from tests.packet.oracle.proxy import header
from tests.packet.raw_client import FIRST, PORTS, RawClient, hide_ports_from_kernel, replays_cookie
from tests.packet.spliced import firewall, statistic, sysctl
from tests.support.timeouts import WAIT_S

PROXIED = with_listeners(SETTINGS, "web", options=ListenerOption.PROXY_PROTOCOL)
ALWAYS_FAST_OPEN = 0x607
# The loss ends after LOSSY_S, because every consecutive loss doubles the retransmission timeout.
LOSSY_S, WITHIN_S = 3, 90
SERVICES, ENDINGS, FORMS = (PUBLIC, PUBLIC6), ("client resets", "server resets"), ("at once", "after an ACK", "byte")


def echo(listening: socket.socket) -> None:
    with listening.accept()[0] as connection:
        connection.settimeout(WITHIN_S)
        while data := connection.recv(1 << 16):
            connection.sendall(data)


def visit(net: Network, service: str, size: int, start: str) -> None:
    """Connect in one of several ways, send `size` bytes, and check that the echo starts with the right header."""
    with namespace(net.client), socket.socket(socket.AF_INET6 if ":" in service else socket.AF_INET) as client:
        client.settimeout(WITHIN_S)
        if start != "plain":  # Option 30 is TCP_FASTOPEN_CONNECT.
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT if start == "data in the ACK" else 30, 1)
        client.connect((service, WEB))
        client.sendall(b"x" * size)
        address, port, *_ = client.getsockname()  # With Fast Open, the socket may have no peer yet.
        right = header((ip_address(address).packed, port), (ip_address(service).packed, WEB)) + b"x" * size
        with client.makefile("rb") as echoed:
            assert echoed.read(len(right)) == right


@pytest.mark.thorough("lost segments are sent again after seconds")
@pytest.mark.parametrize("cookies", [False, True])
def test_every_start_of_a_connection_under_loss(net: Network, cookies: bool) -> None:
    """A client that waits for the server to speak hangs after a lost ACK of a SYN cookie, with or without gale."""
    starts = [*product((5, 5000), ("plain", "data in the ACK", "Fast Open")), *[(0, "plain")] * (not cookies)]
    cases = [(service, *start) for service in (PUBLIC, PUBLIC6) for start in starts] * 15
    net.offload(net.balancer, "tx", "off", interface="private")  # The kernel then completes partial checksums.
    net.offload(net.balancer, "tx", "off", interface="public")
    for host in (net.client, net.node):
        net.offload(host, "rx", "off")
        with namespace(host):
            Path("/proc/sys/net/ipv4/tcp_fastopen").write_text(str(ALWAYS_FAST_OPEN))
    with namespace(net.node):
        Path("/proc/sys/net/ipv4/tcp_syncookies").write_text("2" if cookies else "0")
    listening = net.listen_anywhere(WEB_ON_NODES, WITHIN_S, backlog=999)
    with listening, closing(started(net, PROXIED)) as dataplane, ThreadPoolExecutor(2 * len(cases)) as threads:
        for _ in cases:
            threads.submit(echo, listening)
        with firewall(net.node, "meta l4proto tcp numgen inc mod 10 0 drop"):
            visits = [threads.submit(visit, net, *case) for case in cases]
            wait(visits, LOSSY_S)
        assert not [
            (case, future.exception()) for case, future in zip(cases, visits, strict=True) if future.exception()
        ]
        assert cookies or dataplane.verdicts()["proxy_repeated"]
    assert [statistic(host, "TcpInCsumErrors") for host in (net.client, net.node)] == [0, 0]


@dataclass
class Site:
    """A Site is a network with a load balancer that adds PROXY headers, and a server that always uses SYN cookies."""

    net: Network
    dataplane: BpfDataplane
    listening: socket.socket
    ports: Iterator[int]

    def client(self, service: str) -> RawClient:
        return RawClient(self.net, service, WEB, next(self.ports))


@pytest.fixture(scope="module")
def site(shared_net: Network) -> Iterator[Site]:
    """Provide a site whose server's resets are lost, as if the client's segments always crossed them in transit."""
    hide_ports_from_kernel(shared_net)
    with (
        sysctl(shared_net.node, "tcp_syncookies", "2"),
        firewall(shared_net.node, "tcp flags & rst == rst drop", "output"),
        shared_net.listen_anywhere(WEB_ON_NODES) as listening,
        closing(started(shared_net, PROXIED)) as dataplane,
    ):
        yield Site(shared_net, dataplane, listening, iter(PORTS))


@pytest.mark.parametrize("form", FORMS)
def test_the_attack_works_when_gale_has_forgotten_the_cookie(site: Site, form: str) -> None:
    """This shows that the other tests would notice a missing guard."""
    with closing(site.client(PUBLIC)) as client:
        assert replays_cookie(client, site.listening, "server resets", form, unguarded=site.dataplane)


@pytest.mark.parametrize(("service", "ending", "form"), list(product(SERVICES, ENDINGS, FORMS)))
def test_the_cookie_of_the_same_connection_is_useless(site: Site, service: str, ending: str, form: str) -> None:
    with closing(site.client(service)) as client:
        assert not replays_cookie(client, site.listening, ending, form)


@pytest.mark.release("the kernel changes its cookies once a minute")
def test_the_cookie_of_the_minute_before_is_useless(site: Site) -> None:
    with closing(site.client(PUBLIC)) as clock:
        cases = [(site.client(service), *rest) for service, *rest in product(SERVICES, ENDINGS, FORMS)]
        control = site.client(PUBLIC)
        cookies = [client.begin(FIRST) for client, *_ in cases]
        control_cookie, before = control.begin(FIRST), clock.begin(FIRST)
        eventually(lambda: time.sleep(0.5) or clock.begin(FIRST) != before, within_s=90)
    misled = []
    for (client, ending, form), cookie in zip(cases, cookies, strict=True):
        with closing(client):
            misled.append(replays_cookie(client, site.listening, ending, form, cookie))
    with closing(control):
        assert replays_cookie(
            control, site.listening, "server resets", "at once", control_cookie, unguarded=site.dataplane
        )
    assert not any(misled)


@pytest.mark.parametrize("service", SERVICES)
def test_every_client_of_a_busy_server_gets_its_greeting(site: Site, service: str) -> None:
    """The server's accept queue fills up between its cookies and the clients' ACKs, so it drops their headers."""
    clients = [site.client(service) for _ in range(3)]
    acks = [client.begin(FIRST) for client in clients]
    site.listening.listen(0)
    try:
        for client, ack in zip(clients, acks, strict=True):
            client.send(ACK, FIRST, ack)
        headers, end_s = set(), time.monotonic() + WAIT_S
        site.listening.settimeout(0.2)
        while len(headers) < len(clients) and time.monotonic() < end_s:
            with suppress(TimeoutError), site.listening.accept()[0] as server:
                headers.add(receive(server, len(header(*clients[0].ends))))
            with namespace(site.net.balancer):
                site.dataplane.refresh_neighbours()
        assert headers == {header(*client.ends) for client in clients}
        assert statistic(site.net.node, "TcpExtListenOverflows"), "the queue has never overflowed"
    finally:
        site.listening.listen(128)
        for client in clients:
            client.close()


@pytest.mark.parametrize("message", [b"x", b"\r\n", b"PROXY"])
def test_an_honest_echo_at_the_cookies_offset_goes_on(site: Site, message: bytes) -> None:
    """The server echoes the header too, so each of the client's segments has exactly the numbers of a replay."""
    site.listening.settimeout(WAIT_S)
    with site.net.connect(WEB) as client, site.listening.accept()[0] as server:
        server.settimeout(WAIT_S)
        server.sendall(receive(server, 28))
        receive(client, 28)
        for _ in range(3):
            client.sendall(message)
            server.sendall(receive(server, len(message)))
            assert receive(client, len(message)) == message
