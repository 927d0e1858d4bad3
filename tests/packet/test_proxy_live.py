"""The PROXY protocol between real TCP stacks, which verify every checksum."""

import socket
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing
from ipaddress import ip_address
from itertools import product
from pathlib import Path

import pytest

from gale.dataplane.settings import ListenerOption
from tests.packet.balancer import with_listeners
from tests.packet.live import SETTINGS, WEB, WEB_ON_NODES, started
from tests.packet.network import PUBLIC, PUBLIC6, Network, namespace
from tests.packet.oracle.proxy import header
from tests.packet.spliced import firewall, statistic

PROXIED = with_listeners(SETTINGS, "web", options=ListenerOption.PROXY_PROTOCOL)
ALWAYS_FAST_OPEN = 0x607
# The loss ends after LOSSY_S, because every consecutive loss doubles the retransmission timeout.
LOSSY_S, WITHIN_S = 3, 90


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
