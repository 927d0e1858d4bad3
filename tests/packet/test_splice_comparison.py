"""A spliced connection must work wherever an ordinary one does, and in comparable time.

Each case gives the client and the server their own MTU, TCP options and buffer. It then does the same work through an
ordinary service and through a spliced one, one right after the other.
"""

import asyncio
import math
import random
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from itertools import product

import pytest

from gale.core.conditions import warning_texts
from gale.core.forwarding.plan import SetSlots
from gale.dataplane.replacing.takeover import HotRestart
from gale.dataplane.settings import Listener
from gale.lb.checks.splice_offers import SpliceOffers
from gale.runtime.clock import SystemClock
from tests.packet.live import SIDES, SLOTS, verdicts_since
from tests.packet.network import NODE, PRIVATE, PRIVATE6, PUBLIC, PUBLIC6, Network, namespace
from tests.packet.sockets import expect_reset
from tests.packet.spliced import (
    ADDRESSES,
    SERVICES,
    SETTINGS,
    Site,
    client_hello,
    firewall,
    proxy_header,
    spliced_site,
    statistic,
)
from tests.packet.tcp_stacks import Stack, configured, imitate_wires, upload_and_download

pytestmark = pytest.mark.thorough("waits for TCP's timeouts")

ORDINARY = Listener("ordinary", PUBLIC, 81, "tcp", 8081)
LISTENERS = {**SERVICES, ORDINARY.service: ORDINARY}
USUAL = Stack()
FACTOR, SLACK_S = 2, 0.15
"""A spliced connection may take this many times as long, plus a time that is too short for a TCP timeout."""
SMALL_BUFFER, LENIENT = 4_096, (4, 1.0)
"""gale cannot fully make up for a server with such a buffer, and the status says so. Its small segments make a loss
cost more timeouts, and a PROXY header takes a part of the first window. These cases get another factor and slack.
"""
TIMEOUT_S = 0.2
"""A server with a fixed buffer can drop data within its own window. If it does that to the ordinary connection too, the
spliced one may need one TCP timeout more. Which of the two needs it depends on the exact size of the buffer.
"""
PATIENCE_S = 10
TRIES = 7
"""A difference counts only if it shows in this many tries in a row, because the machine may be busy.

Each try loses other segments, since it is a matter of luck whether a loss costs a timeout.
"""


@dataclass(frozen=True)
class Case:
    client: Stack = USUAL
    server: Stack = USUAL
    lost: tuple[int, ...] = ()
    address: str = PUBLIC
    service: str = "named"
    padding: int = 1_500
    client_resets: bool = False
    beside_usual: bool = False
    """If this is true, a server with the usual settings shares the port."""

    def __str__(self) -> str:
        rest = (
            f"{self.service} {self.address} hello+{self.padding} lost {self.lost}{' beside usual' * self.beside_usual}"
        )
        return f"client {self.client} server {self.server} {rest}"


def matrix() -> list[Case]:
    """Return every combination of both ends' settings, with and without loss. A seed chooses the other details."""
    chance, cases = random.Random(1), []
    switches = list(product((True, False), repeat=5))
    for *ends, lossy in product(switches, switches, (False, True)):
        address = chance.choice(ADDRESSES)
        mtus = (1492, 1400, 1280) if address == PUBLIC6 else (1492, 1400, 1280, 1000, 576)
        client, server = (
            Stack(chance.choice(mtus) if narrow else 1500, *options, chance.choice((1, 4_096, 16_384)) * small)
            for narrow, small, *options in ends
        )
        if server.buffer == 1 and server.mtu < 1280:  # Its window is below 1,024 bytes, which the manual warns about.
            server = replace(server, buffer=SMALL_BUFFER)
        service, padding = chance.choice(("named", "binary", "cookies")), chance.choice((0, 1_500, 6_000))
        lost = tuple(range(chance.randrange(20), 60, 20)) if lossy else ()
        cases.append(Case(client, server, lost, address, service, padding, *(chance.random() < 0.5 for _ in range(2))))
    chance.shuffle(cases)
    return cases


@pytest.fixture(scope="module")
def site(shared_net: Network) -> Iterator[Site]:
    ordinary = (replace(ORDINARY, address=address) for address in ADDRESSES)
    imitate_wires(shared_net)
    with spliced_site(shared_net, replace(SETTINGS, listeners=(*SETTINGS.listeners, *ordinary))) as site:
        for listening in site.listening.values():
            listening.close()  # Each case needs listening sockets with its own buffer size.
        with namespace(shared_net.balancer):
            site.dataplane.perform(SetSlots(ORDINARY.service, b"\1\0" * SLOTS))
        yield site


def ask_servers(site: Site, offers: SpliceOffers) -> None:
    """Let the load balancer learn the options of the servers that listen now, as gale-lb does."""
    with namespace(site.net.balancer):
        asyncio.run(offers.ask_new_servers())
        asyncio.run(offers.ask_again())


def offers_for(site: Site, case: Case) -> SpliceOffers:
    """Return a SpliceOffers that knows only the case's usual server, if it has one."""
    offers = SpliceOffers(lambda: site.dataplane, lambda node: PRIVATE6 if ":" in node else PRIVATE, SystemClock())
    if case.beside_usual:
        with site.net.listen(SERVICES["text"].target_port, address=SIDES[case.address][0]):
            ask_servers(site, offers)
    return offers


def seconds_through(site: Site, service: str, case: Case) -> float:
    """Return how long the work takes through a service: infinity if it stalls for PATIENCE_S, and NaN if it fails."""
    net, listener, (node, source) = site.net, LISTENERS[service], SIDES[case.address]
    family = socket.AF_INET6 if ":" in case.address else socket.AF_INET
    offers = offers_for(site, case)
    with ExitStack() as stack:
        stack.enter_context(configured(net, net.client, case.address, case.client, case.lost))
        stack.enter_context(configured(net, net.node, source, case.server, case.lost))
        listening = stack.enter_context(net.listen(listener.target_port, PATIENCE_S, node))
        case.server.limit_buffer(listening)
        ask_servers(site, offers)
        with namespace(net.client):
            client = stack.enter_context(socket.socket(family))
        case.client.limit_buffer(client)
        client.settimeout(PATIENCE_S)
        try:
            client.connect((case.address, listener.port))
            header = proxy_header(service, client) if service in SERVICES else b""
            hello = client_hello(f"{case.service}.example", case.padding)
            return upload_and_download(client, listening, header, hello, case.client_resets)
        except TimeoutError:
            return math.inf
        except ConnectionError as error:
            # A client that times out closes its socket, so the server then fails as well.
            return math.inf if isinstance(error.__context__, TimeoutError) else math.nan


def difference(site: Site, case: Case) -> str:
    """Describe how a spliced connection does worse than an ordinary one, or return an empty string."""
    is_hard = 0 < case.server.buffer <= SMALL_BUFFER and (case.lost or case.service == "binary")
    (factor, slack_s), times = LENIENT if is_hard else (FACTOR, SLACK_S), []
    for shift in range(TRIES):
        tried = replace(case, lost=tuple(number + shift for number in case.lost))
        drops = statistic(site.net.node, "TcpExtTCPRcvQDrop")
        ordinary_s = seconds_through(site, "ordinary", tried)
        has_overrun = statistic(site.net.node, "TcpExtTCPRcvQDrop") > drops
        spliced_s = seconds_through(site, case.service, tried)
        if ordinary_s == math.inf and case.server.buffer == 1 and spliced_s < PATIENCE_S:
            return ""  # With its smallest buffer, Linux can offer less than a segment, so each one needs a timeout.
        if ordinary_s < math.inf and spliced_s <= factor * ordinary_s + slack_s + has_overrun * TIMEOUT_S:
            return ""
        times.append(f"{spliced_s:.2f} s instead of {ordinary_s:.2f} s")
    return f"{case}: {', '.join(times)}"


KNOWN = [
    Case(server=Stack(mtu=1400)),
    Case(server=Stack(mtu=1280), address=PUBLIC6, service="cookies"),
    Case(server=Stack(buffer=1), beside_usual=True),
    Case(server=Stack(buffer=4_096), padding=6_000),
    Case(server=Stack(mtu=1000, window_scaling=False, buffer=1), service="binary"),
    Case(Stack(timestamps=False, window_scaling=False), Stack(buffer=4_096), address=PUBLIC6),
    Case(server=Stack(mtu=576, timestamps=False, buffer=16_384), service="binary", padding=6_000),
]
"""Each of these has once stalled."""
MATRIX, SAMPLE, BATCH = matrix(), 24, 32


@pytest.mark.release
@pytest.mark.parametrize("case", [*KNOWN, *MATRIX[:SAMPLE]], ids=str)
def test_a_sample_of_settings(site: Site, case: Case) -> None:
    assert not difference(site, case)


@pytest.mark.release
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("start", range(SAMPLE, len(MATRIX), BATCH))
def test_all_other_settings(site: Site, start: int) -> None:
    assert not [text for case in MATRIX[start : start + BATCH] if (text := difference(site, case))]


def agreed_options(site: Site, service: str, case: Case) -> tuple[int, int]:
    """Return a client's segment size, and the bits of TCP_INFO that stand for timestamps, SACK and window scaling."""
    with site.net.connect(LISTENERS[service].port, address=case.address) as client:
        options = client.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 8)[5] & 7
        return client.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG), options


@contextmanager
def serving(site: Site, case: Case) -> Iterator[tuple[SpliceOffers, dict[str, socket.socket]]]:
    """Let the case's server listen for the ordinary and the spliced service, and let the load balancer ask it."""
    offers, (node, source) = offers_for(site, case), SIDES[case.address]
    with configured(site.net, site.net.node, source, case.server, case.lost), ExitStack() as stack:
        ports = {service: LISTENERS[service].target_port for service in ("ordinary", case.service)}
        listening = {
            service: stack.enter_context(site.net.listen(port, address=node)) for service, port in ports.items()
        }
        for end in listening.values():
            case.server.limit_buffer(end)
        ask_servers(site, offers)
        yield offers, listening


@pytest.mark.parametrize(
    "case",
    [
        Case(server=Stack(mtu=1400, sack=False), service="cookies"),
        Case(server=Stack(timestamps=False, window_scaling=False), address=PUBLIC6),
    ],
    ids=str,
)
def test_a_client_is_offered_the_options_of_its_server(site: Site, case: Case) -> None:
    with serving(site, case) as (offers, _):
        assert agreed_options(site, case.service, case) == agreed_options(site, "ordinary", case)
    assert not list(offers.conditions())


def test_new_programs_keep_the_offers(site: Site) -> None:
    with serving(site, Case(server=Stack(mtu=1400))), namespace(site.net.balancer):
        successor = HotRestart(site.dataplane._settings)
    offers = [
        bytes(program.maps["splice_control"][0].offers) for program in (site.dataplane._program, successor.program)
    ]
    successor.release()
    assert any(offers[0])
    assert offers[0] == offers[1]


@pytest.mark.parametrize(
    ("server", "remedy"),
    [(Stack(sack=False), "net.ipv4.tcp_sack = 1"), (Stack(mtu=576), "raise its MTU"), (Stack(buffer=1), "SO_RCVBUF")],
    ids=str,
)
def test_a_server_that_slows_down_its_port_is_named_until_it_is_corrected(
    site: Site, server: Stack, remedy: str
) -> None:
    with serving(site, Case(server=server, beside_usual=True)) as (offers, _):
        (warning,) = warning_texts(offers.conditions())
    assert f"{NODE} port 8001" in warning
    assert remedy in warning
    with site.net.listen(8001):
        ask_servers(site, offers)
    assert not list(offers.conditions())


def test_a_server_that_never_answers_is_named(site: Site) -> None:
    offers = offers_for(site, Case())
    with firewall(site.net.node, f"ip daddr {NODE} tcp dport 8001 drop"):
        ask_servers(site, offers)
        assert not list(offers.conditions())
        ask_servers(site, offers)
    (warning,) = warning_texts(offers.conditions())
    assert f"{NODE} port 8001" in warning
    assert f"from {PRIVATE}" in warning


@pytest.mark.parametrize(
    "case", [Case(padding=0), Case(service="binary", address=PUBLIC6, padding=6_000), Case(service="cookies")], ids=str
)
def test_a_server_that_has_lost_the_connection_resets_its_client_at_once(site: Site, case: Case) -> None:
    """Such a server answers each segment with a reset without ACK. gale must not keep sending it the hello."""
    hello, before = client_hello(f"{case.service}.example", case.padding), site.dataplane.verdicts()
    refusal = "tcp flags & (syn | rst) == 0 meta length > 130 reject with tcp reset"
    with serving(site, case), firewall(site.net.node, refusal, "prerouting"):
        for service in ("ordinary", case.service):
            with site.net.connect(LISTENERS[service].port, address=case.address) as client:
                client.sendall(hello)
                expect_reset(client)
    assert verdicts_since(site.dataplane, before)["hello_sent"] <= 8
