"""Spliced connections between real TCP stacks, which verify every number and checksum."""

import random
import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from itertools import product

import pytest

from tests.packet import tun
from tests.packet.live import receive, send_both_directions, verdicts_since
from tests.packet.network import PRIVATE, PRIVATE6, PUBLIC, Network, eventually, network, one_arm
from tests.packet.oracle.parse import ACK
from tests.packet.oracle.proxy import header
from tests.packet.raw_client import PORTS, RawClient, hide_ports_from_kernel, replays_cookie
from tests.packet.sockets import expect_reset
from tests.packet.spliced import (
    ADDRESSES,
    SERVICES,
    SETTINGS,
    TLS,
    Site,
    client_hello,
    firewall,
    first_bytes,
    proxy_header,
    spliced_site,
    statistic,
    sysctl,
)
from tests.support.timeouts import WAIT_S

DATA = random.Random(1).randbytes(400_000)
SECOND, SECOND6 = "10.0.0.12", "fd00::12"
"""These are the addresses of node 2, which shares its namespace with node 1."""
THIS_MACHINE = 3
RAW_PORTS = iter(PORTS)


@pytest.fixture(scope="module")
def site(shared_net: Network) -> Iterator[Site]:
    hide_ports_from_kernel(shared_net)
    shared_net.address(shared_net.node, "eth0", (SECOND, SECOND6))
    with spliced_site(shared_net) as site:
        site.add_node(2, SECOND, SECOND6)
        yield site


@pytest.mark.parametrize(("service", "address"), list(product(SERVICES, ADDRESSES)))
def test_a_connection_reaches_its_server_and_carries_data_both_ways(site: Site, service: str, address: str) -> None:
    """The node leaves its checksums unfinished, and sends merged segments."""
    with site.connection(service, address, padding=4000) as (client, server):
        assert send_both_directions(client, server, DATA) == (DATA, DATA)
        client.shutdown(socket.SHUT_WR)
        assert server.recv(1) == b""
        server.close()
        assert client.recv(1) == b""


@pytest.mark.parametrize("address", ADDRESSES)
def test_gales_own_segments_have_right_checksums(site: Site, address: str) -> None:
    """The load balancer's kernel finishes the checksums here, and both ends verify them."""
    net = site.net
    changes = [(net.balancer, "tx", "private"), (net.balancer, "tx", "public")]
    changes += [(net.client, "rx", "eth0"), (net.node, "rx", "eth0")]
    with ExitStack() as stack:
        for host, offload, interface in changes:
            net.offload(host, offload, "off", interface=interface)
            stack.callback(net.offload, host, offload, "on", interface=interface)
        stack.callback(net.offload, net.node, "tx", "on")
        for node_offloads in ("on", "off"):
            net.offload(net.node, "tx", node_offloads)
            for service in ("text", "cookies"):
                with site.connection(service, address, padding=3000) as (client, server):
                    assert send_both_directions(client, server, DATA[:9001]) == (DATA[:9001],) * 2
    assert [statistic(host, "TcpInCsumErrors") for host in (net.client, net.node)] == [0, 0]


@pytest.mark.parametrize("service", ["cookies", "mail"])
def test_a_server_can_speak_first(site: Site, service: str) -> None:
    with site.connection(service) as (client, server):
        server.sendall(b"220 hello\r\n")
        assert receive(client, 11) == b"220 hello\r\n"


@pytest.mark.parametrize("address", ADDRESSES)
def test_an_unknown_name_gets_a_reset(site: Site, address: str) -> None:
    with site.net.connect(TLS, address=address) as client:
        client.sendall(client_hello("other.example"))
        expect_reset(client)


@pytest.mark.parametrize("service", ["named", "mail"])
def test_a_client_can_close_at_once(site: Site, service: str) -> None:
    with site.net.connect(SERVICES[service].port) as client:
        expected = proxy_header(service, client) + first_bytes(service) + b"end"
        client.sendall(first_bytes(service) + b"end", socket.MSG_MORE)
        client.shutdown(socket.SHUT_WR)
        with site.accept(service) as server:
            assert receive(server, len(expected) + 1) == expected
            server.sendall(b"bye")
        assert receive(client, 4) == b"bye"


@pytest.mark.parametrize("service", ["named", "binary", "cookies"])
def test_a_port_that_the_node_holds_in_time_wait_is_cleared(site: Site, service: str) -> None:
    """The second connection has lower sequence numbers, so the node answers its SYN with the old connection's ACK."""
    port, before = next(RAW_PORTS), site.dataplane.verdicts()
    with closing(RawClient(site.net, PUBLIC, SERVICES[service].port, port)) as client:
        for first in (2_000_000, 1_000_000):
            ack, request = client.begin(first), first_bytes(service)[:1000] + b"request"
            client.send(ACK, first, ack, request)
            with site.accept(service) as server:
                expected = (header(*client.ends) if SERVICES[service].options else b"") + request
                assert receive(server, len(expected)) == expected
            fin = client.receive(ACK | 1)
            assert (fin.seq, fin.ack) == (ack % 2**32, first + len(request))
            client.send(ACK | 1, fin.ack, fin.seq + 1)
            while client.receive(ACK).ack != fin.ack + 1:
                pass
    assert verdicts_since(site.dataplane, before)["node_reset"] == 1


@pytest.mark.parametrize(
    ("service", "failure"),
    [
        ("named", "reject with tcp reset"),
        ("mail", "reject with tcp reset"),
        ("text", "reject with icmpx host-unreachable"),
        pytest.param("binary", "drop", marks=pytest.mark.thorough("waits for retransmissions")),
    ],
)
def test_a_connection_is_retried_on_another_member(site: Site, service: str, failure: str) -> None:
    """Node 2 has all slots but a few. Each service has its own port, so an ejection does not affect the next case."""
    site.give_slots(service, 1, *[2] * 31)
    before = site.dataplane.verdicts()
    try:
        with firewall(site.net.node, f"ip daddr {SECOND} meta l4proto tcp counter {failure}"):
            for _ in range(4):
                with site.connection(service) as (client, server):
                    assert send_both_directions(client, server, b"data") == (b"data", b"data")
    finally:
        site.give_slots(service, 1)
    assert verdicts_since(site.dataplane, before)["opened"] > 4, "no connection has tried node 2"


@pytest.mark.parametrize("service", ["binary", "cookies"])
def test_the_client_is_reset_when_every_member_refuses(site: Site, service: str) -> None:
    def request() -> None:
        with site.net.connect(SERVICES[service].port) as client:
            client.sendall(first_bytes(service))
            client.recv(1)

    with firewall(site.net.node, "meta l4proto tcp reject with tcp reset"), pytest.raises(ConnectionResetError):
        request()


@pytest.mark.parametrize(("service", "address"), list(product(("text", "cookies"), ADDRESSES)))
def test_the_client_and_the_server_can_be_on_the_load_balancer(site: Site, service: str, address: str) -> None:
    local = Network(site.net.balancer, site.net.balancer, site.net.balancer)
    site.add_node(THIS_MACHINE, PRIVATE, PRIVATE6)
    with local.listen(SERVICES[service].target_port, address=PRIVATE6 if ":" in address else PRIVATE) as listening:
        cases = [(local, 1, site.listening), (site.net, THIS_MACHINE, {service: listening})]
        try:
            for net, node, servers in (*cases, (local, THIS_MACHINE, {service: listening})):
                site.give_slots(service, node)
                with Site(net, site.dataplane, servers).connection(service, address, 4000) as (client, server):
                    assert send_both_directions(client, server, DATA) == (DATA, DATA)
        finally:
            site.give_slots(service, 1)


@pytest.mark.parametrize("is_guarded", [True, False])
def test_a_nodes_cookie_cannot_be_replayed_to_forge_a_header(site: Site, is_guarded: bool) -> None:
    """The server resets the connection, and that reset is lost. Without the guard, the replay must succeed."""
    listening, unguarded = site.listening["mail"], None if is_guarded else site.dataplane
    with (
        sysctl(site.net.node, "tcp_syncookies", "2"),
        firewall(site.net.node, "tcp flags & rst == rst drop", "output"),
        closing(RawClient(site.net, PUBLIC, SERVICES["mail"].port, next(RAW_PORTS))) as client,
    ):
        is_misled = replays_cookie(client, listening, "server resets", "at once", unguarded=unguarded)
    listening.settimeout(WAIT_S)
    assert is_misled != is_guarded


@pytest.mark.parametrize("address", ADDRESSES)
def test_a_narrow_path_to_the_client_is_discovered(site: Site, address: str) -> None:
    """gale's ICMP error quotes the node's own sequence number, or the node would ignore it."""
    net, before = site.net, site.dataplane.verdicts()
    with site.connection("named", address) as (client, server):
        net.ip(net.balancer, "link", "set", "public", "mtu", "1400")
        try:
            server.sendall(DATA[:20_000])
            assert receive(client, 20_000) == DATA[:20_000]
        finally:
            net.ip(net.balancer, "link", "set", "public", "mtu", "1500")
            for family in ("-4", "-6"):
                net.ip(net.node, family, "route", "flush", "cache")
    assert verdicts_since(site.dataplane, before)["too_big"]


MISSING = [
    pytest.param(host, f"tcp_{option}", "0", marks=() if option == "timestamps" else pytest.mark.release)
    for host in ("client", "node")
    for option in ("sack", "timestamps", "window_scaling")
]


@pytest.mark.thorough("lost segments are sent again after a timeout")
@pytest.mark.parametrize(
    ("host", "name", "value"), [("node", "tcp_sack", "1"), ("node", "tcp_syncookies", "2"), *MISSING]
)
def test_a_transfer_survives_loss_whichever_options_the_ends_have(site: Site, host: str, name: str, value: str) -> None:
    net, lose = site.net, "meta l4proto tcp numgen inc mod 23 == 3 drop"
    lose += "; meta length > 1000 numgen inc mod 1000000 == 9 drop"  # The first rule may happen to hit only ACKs.
    hosts = net.client, net.node
    counters = "TcpRetransSegs", "TcpExtTCPSACKDiscard"
    before = [[statistic(end, counter) for counter in counters] for end in hosts]
    with sysctl(getattr(net, host), name, value), firewall(net.client, lose), firewall(net.node, lose):
        for service, address in zip(("text", "named"), ADDRESSES, strict=True):
            with site.connection(service, address, padding=4000) as (client, server):
                assert send_both_directions(client, server, DATA * 3) == (DATA * 3,) * 2
    for end, (resent, discarded) in zip(hosts, before, strict=True):
        assert statistic(end, counters[0]) > resent
        assert statistic(end, counters[1]) == discarded, "a SACK block had wrong numbers"


@pytest.mark.parametrize("cookies", ["0", "2"])
def test_bytes_that_gale_has_acknowledged_are_sent_again(site: Site, cookies: str) -> None:
    """The node loses the first segment with data, which has the header and bytes that the client will not repeat."""
    hello, node = first_bytes("binary"), site.net.node
    lose = "tcp flags & (syn | rst) == 0 meta length > 80 numgen inc mod 1000 == 0 drop"
    with sysctl(node, "tcp_syncookies", cookies), firewall(node, lose), site.net.connect(TLS) as client:
        before = site.dataplane.verdicts()
        client.sendall(hello[:50])
        eventually(lambda: "hello_acked" in verdicts_since(site.dataplane, before))
        client.sendall(hello[50:])
        with site.accept("binary") as server:
            assert receive(server, 28 + len(hello)) == proxy_header("binary", client) + hello
    assert verdicts_since(site.dataplane, before)["hello_sent"] > 1


@pytest.mark.thorough("networks of its own")
@pytest.mark.parametrize("layout", ["tunnel", "bridge", "one arm"])
def test_connections_work_with_every_kind_of_private_interface(layout: str, stack: ExitStack) -> None:
    """The tunnel has no Ethernet headers and a small MTU, like WireGuard. It and the bridge are reached through TC."""
    net = stack.enter_context(one_arm() if layout == "one arm" else network())
    if layout == "tunnel":
        stack.enter_context(tun.tunnel(net))
        for host in (net.balancer, net.node):
            net.ip(host, "link", "set", tun.NAME, "mtu", "1420")
        settings = replace(SETTINGS, private_interface=tun.NAME)
    elif layout == "bridge":
        net.bridge("bridge0", "private", (PRIVATE, PRIVATE6))
        settings = replace(SETTINGS, private_interface="bridge0")
    else:
        settings = replace(SETTINGS, public_interface="arm", private_interface="arm")
    site = stack.enter_context(spliced_site(net, settings))
    for service, address in product(("text", "cookies"), ADDRESSES):
        with site.connection(service, address, padding=4000) as (client, server):
            assert send_both_directions(client, server, DATA) == (DATA, DATA)
    assert not site.dataplane.verdicts()["too_big"], "the client was sent a segment size that does not fit"
