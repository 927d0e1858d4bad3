"""Test that a client cannot replay a real kernel's SYN cookies to start a connection with its own PROXY header."""

import socket
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import product
from pathlib import Path

import pytest

from gale.dataplane.dataplane import BpfDataplane
from gale.dataplane.settings import ListenerOption
from tests.packet.balancer import with_listeners
from tests.packet.live import SETTINGS, WEB, WEB_ON_NODES, receive, started
from tests.packet.network import PUBLIC, PUBLIC6, Network, eventually, namespace, run
from tests.packet.oracle.parse import ACK
from tests.packet.oracle.proxy import header
from tests.packet.raw_client import FIRST, PORTS, RawClient, hide_ports_from_kernel, replays_cookie
from tests.support.timeouts import WAIT_S

PROXIED = with_listeners(SETTINGS, "web", options=ListenerOption.PROXY_PROTOCOL)
LOSE_RESETS = "table inet lose { chain out { type filter hook output priority 0; tcp flags & rst == rst drop; }; }"
SERVICES, ENDINGS, FORMS = (PUBLIC, PUBLIC6), ("client resets", "server resets"), ("at once", "after an ACK", "byte")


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
    with namespace(shared_net.node):
        Path("/proc/sys/net/ipv4/tcp_syncookies").write_text("2")
        run("nft", LOSE_RESETS)
        listening = socket.create_server(("::", WEB_ON_NODES), family=socket.AF_INET6, dualstack_ipv6=True)
    with listening, closing(started(shared_net, PROXIED)) as dataplane:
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
        with namespace(site.net.node):
            assert int(run("nstat", "-asz", "TcpExtListenOverflows").split()[2]), "the queue has never overflowed"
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
