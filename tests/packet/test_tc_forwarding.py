"""Test forwarding in TC with real sockets whose offloads are on: on the public interface, and in the hairpin."""

import asyncio
import ctypes
import json
import random
import socket
import struct
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from itertools import product

import pytest
from scapy.layers.inet import IP, TCP, UDP
from scapy.layers.l2 import Dot1Q, Ether

from gale.core.config.networks import AccessList
from gale.core.flows.connection_log import Query
from gale.core.steps import at_once
from gale.dataplane.dataplane import BpfDataplane
from gale.dataplane.flows.classifier import FlowClassifier
from gale.dataplane.flows.live_tables import FlowTables
from gale.dataplane.flows.records import KernelRecords
from gale.dataplane.hairpin.pair import DetourPair, VethPair
from gale.dataplane.replacing.state import Need
from gale.dataplane.settings import Listener, ListenerOption
from tests.packet import live, spliced, two_balancers
from tests.packet.decap_live import VIP, VIP6, prepare_node
from tests.packet.live import DNS, DNS_ON_NODES, WEB_ON_NODES, receive, send_both_directions, verdicts_since
from tests.packet.network import (
    CLIENT,
    CLIENT6,
    NODE,
    NODE6,
    PRIVATE,
    PRIVATE6,
    PUBLIC,
    PUBLIC6,
    Network,
    eventually,
    namespace,
    one_arm,
    raw_socket,
)
from tests.packet.restarts import start_of
from tests.packet.spliced import ADDRESSES, Site, firewall, header_for, statistic, sysctl
from tests.packet.two_balancers import FLOATING, FLOATING6, FOR_EVER_MS, mac_of, resolve_mac
from tests.support.timeouts import is_readable

DATA = random.Random(1).randbytes(2 << 20)
SEGMENTS = len(DATA) // 1500
"""An upload of DATA takes more segments than this if it is cut up."""
ORDINARY = {
    listener.service: listener
    for listener in (
        Listener("plain", PUBLIC, 81, "tcp", WEB_ON_NODES),
        Listener("proxied", PUBLIC, 82, "tcp", WEB_ON_NODES, options=ListenerOption.PROXY_PROTOCOL),
        Listener("logged", PUBLIC, 83, "tcp", WEB_ON_NODES, options=ListenerOption.LOGGED),
        Listener("dns", PUBLIC, DNS, "udp", DNS_ON_NODES),
    )
}
SETTINGS = replace(
    spliced.SETTINGS,
    hook="auto",
    listeners=(
        *spliced.SETTINGS.listeners,
        *(replace(listener, address=address) for listener in ORDINARY.values() for address in ADDRESSES),
    ),
)
THIS_MACHINE = 2
ETH_P_ALL, SOL_PACKET, PACKET_AUXDATA = 3, 263, 8
SO_ATTACH_FILTER, RTM_NEWLINK, REQUEST_WITH_ACK, IFLA_GSO_MAX_SIZE, IFLA_GSO_IPV4_MAX_SIZE = 26, 16, 5, 41, 63


@pytest.fixture(scope="module")
def site(shared_net: Network) -> Iterator[Site]:
    """Provide a data plane in TC. Both ends verify the checksums, which the load balancer's kernel has to finish."""
    net = shared_net
    net.offload(net.client, "tx", "on", "rx", "off")
    net.offload(net.node, "rx", "off")
    net.offload(net.balancer, "tx", "off", interface="private")
    with spliced.spliced_site(net, SETTINGS) as site:
        site.add_node(THIS_MACHINE, PRIVATE, PRIVATE6)
        for service in ORDINARY:
            site.give_slots(service, 1)
        yield site
        assert statistic(net.node, "TcpInCsumErrors") == 0


def packets_through(net: Network, pair: VethPair) -> int:
    """Return how many packets TC has sent to the XDP program through a veth pair."""
    (link,) = json.loads(net.ip(net.balancer, "-j", "-s", "link", "show", pair.near))
    return int(link["stats64"]["tx"]["packets"])


def assert_stays_whole(net: Network, client: socket.socket, server: socket.socket, pair: VethPair) -> None:
    """Send data both ways, and check that hardly any of it went through the XDP program."""
    assert send_both_directions(client, server, b"first") == (b"first", b"first")
    before = packets_through(net, pair)
    assert send_both_directions(client, server, DATA) == (DATA, DATA)
    assert packets_through(net, pair) - before < SEGMENTS / 10


def expect_header(client: socket.socket, server: socket.socket) -> None:
    expected = header_for(client)
    assert receive(server, len(expected)) == expected


def test_a_veth_gets_tc_and_no_xdp_program(site: Site) -> None:
    assert site.dataplane.attachments == {"public": "tc", "private": "tc"}
    assert site.dataplane.hook_reason == "public is a veth, on which TC is cheaper than XDP"
    assert "xdp" not in site.net.ip(site.net.balancer, "link", "show", "public")


@pytest.mark.parametrize(
    ("place", "service", "address"), list(product(("outside", "client", "server"), ("plain", "proxied"), ADDRESSES))
)
def test_uploads_stay_whole(site: Site, place: str, service: str, address: str) -> None:
    """`place` names the end that is on the load balancer, if any."""
    net = site.net
    site.give_slots(service, THIS_MACHINE if place == "server" else 1)
    hosts = {"outside": net, "client": replace(net, client=net.balancer), "server": replace(net, node=net.balancer)}
    with hosts[place].connection(address, ORDINARY[service].port) as (client, server):
        if service == "proxied":
            expect_header(client, server)
        assert_stays_whole(net, client, server, (VethPair if place == "client" else DetourPair)("public"))
        client.shutdown(socket.SHUT_WR)
        assert server.recv(1) == b""


@pytest.mark.parametrize("address", ADDRESSES)
def test_a_local_server_can_join_segments_that_arrive_one_by_one(site: Site, address: str) -> None:
    """A socket joins the segments in its queue only if gale has pulled none of their payload into the linear part."""
    net, data = site.net, DATA[:14_000]
    site.give_slots("plain", THIS_MACHINE)
    with ExitStack() as stack:
        net.offload(net.client, "tso", "off")
        stack.callback(net.offload, net.client, "tso", "on")
        client, server = stack.enter_context(
            replace(net, node=net.balancer).connection(address, ORDINARY["plain"].port)
        )
        assert send_both_directions(client, server, b"first") == (b"first", b"first")
        before = statistic(net.balancer, "TcpExtTCPRcvCoalesce")
        client.sendall(data)
        eventually(lambda: len(server.recv(len(data), socket.MSG_PEEK)) == len(data))
        assert statistic(net.balancer, "TcpExtTCPRcvCoalesce") - before >= 3
        assert receive(server, len(data)) == data


@pytest.mark.parametrize(("service", "address"), list(product(("named", "text", "cookies"), ADDRESSES)))
def test_spliced_uploads_stay_whole(site: Site, service: str, address: str) -> None:
    """TC leaves segments with SACK blocks to XDP, and it is a matter of chance how many a client would send."""
    with sysctl(site.net.client, "tcp_sack", "0"), site.connection(service, address, padding=4000) as (client, server):
        assert_stays_whole(site.net, client, server, DetourPair("public"))


@pytest.mark.parametrize("address", ADDRESSES)
def test_the_sack_blocks_of_a_spliced_client_are_translated(site: Site, address: str) -> None:
    net = site.net
    recoveries, invalid = (statistic(net.node, f"TcpExtTCP{name}") for name in ("SackRecovery", "SACKDiscard"))
    loss = "meta l4proto tcp meta length > 1000 numgen inc mod 9999 { 2, 10, 20 } drop"
    with site.connection("cookies", address) as (client, server), firewall(net.client, loss):
        assert send_both_directions(client, server, DATA) == (DATA, DATA)
    assert statistic(net.node, "TcpExtTCPSackRecovery") > recoveries
    assert statistic(net.node, "TcpExtTCPSACKDiscard") == invalid


@contextmanager
def big_tcp(host: str) -> Iterator[None]:
    """Let a host send merged segments above 64 KiB for a while. Debian 12's `ip` cannot do that for IPv4."""

    def set_limit(size: int) -> None:
        with namespace(host), socket.socket(socket.AF_NETLINK, socket.SOCK_RAW) as netlink:
            body = struct.pack("=BxHiII", 0, 0, socket.if_nametoindex("eth0"), 0, 0)
            body += b"".join(struct.pack("=HHI", 8, key, size) for key in (IFLA_GSO_MAX_SIZE, IFLA_GSO_IPV4_MAX_SIZE))
            netlink.send(struct.pack("=IHHII", 16 + len(body), RTM_NEWLINK, REQUEST_WITH_ACK, 1, 0) + body)
            assert netlink.recv(4096)[16:20] == bytes(4)

    set_limit(185_000)
    try:
        yield
    finally:
        set_limit(65_536)


@pytest.mark.parametrize(("service", "address"), list(product(("plain", "proxied", "logged", "named"), ADDRESSES)))
def test_merged_segments_above_64_kib_are_forwarded_and_counted(site: Site, service: str, address: str) -> None:
    """These have 0 in their length field. The capture shows that both ends have sent some."""
    net, data = site.net, DATA * 4
    site.give_slots(service, 1)
    with ExitStack() as stack:
        for host in (net.client, net.node):
            stack.enter_context(big_tcp(host))
        captures = [stack.enter_context(big_packets_at(net, interface)) for interface in ("public", "private")]
        if service in ORDINARY:
            client, server = stack.enter_context(net.connection(address, ORDINARY[service].port))
        else:
            client, server = stack.enter_context(site.connection(service, address))
        if service == "proxied":
            expect_header(client, server)
        verdicts, before = site.dataplane.verdicts(), asyncio.run(site.dataplane.counters()).services[service]
        assert send_both_directions(client, server, data) == (data, data)
        after = asyncio.run(site.dataplane.counters()).services[service]
        assert verdicts_since(site.dataplane, verdicts).keys().isdisjoint({"malformed", "too_big", "too_big_quiet"})
        assert min(after.in_bytes - before.in_bytes, after.out_bytes - before.out_bytes) > len(data)
        if not all(map(is_readable, captures)):
            assert address == PUBLIC, "no large packet was sent"
            pytest.skip("this kernel has no BIG TCP for IPv4")


@contextmanager
def big_packets_at(net: Network, interface: str) -> Iterator[socket.socket]:
    """Yield a socket that receives the beginning of each frame that is too long for an IP header's length field."""
    # Classic BPF: load the frame's length, and take 64 bytes if it is larger than that.
    steps = ((0x80, 0, 0, 0), (0x25, 0, 1, 66_000), (0x06, 0, 0, 64), (0x06, 0, 0, 0))
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
    with namespace(net.balancer):
        capture = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    with capture:
        capture.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", len(steps), ctypes.addressof(code)))
        capture.bind((interface, ETH_P_ALL))
        yield capture


@pytest.mark.parametrize("signature", [b"PROX", b"\r\n\r\n"])
def test_xdp_checks_merged_segments_that_could_begin_a_proxy_header(site: Site, signature: bytes) -> None:
    """The packet begins harmlessly, but each later segment in it could replay a SYN cookie with a forged header."""
    net, pair, data = site.net, DetourPair("public"), b"data" + signature * 1000
    site.give_slots("proxied", 1)
    with net.connection(PUBLIC, ORDINARY["proxied"].port) as (client, server):
        expect_header(client, server)
        assert send_both_directions(client, server, b"first") == (b"first", b"first")
        before = packets_through(net, pair)
        client.sendall(data)
        assert receive(server, len(data)) == data
        assert packets_through(net, pair) > before


def test_the_connection_log_counts_merged_segments(site: Site) -> None:
    start = start_of(site.dataplane)
    records = KernelRecords(start.program, lambda: FlowClassifier(FlowTables(start.program, start.maps, SETTINGS)))
    with site.net.connection(PUBLIC, ORDINARY["logged"].port) as (client, server):
        assert_stays_whole(site.net, client, server, DetourPair("public"))
        at_once(records.sweep())
        query = Query(client_port=client.getsockname()[1])  # Other tests use the same load balancer.
        (record,) = [record for batch in records.peek() for _, record in batch.matching(query)]
    assert (record.bytes_in, record.bytes_out) == (len(b"first") + len(DATA),) * 2


@pytest.mark.parametrize(("address", "size"), list(product(ADDRESSES, (1000, 4000))))
def test_datagrams_and_their_fragments(site: Site, address: str, size: int) -> None:
    assert live.datagrams(site.net, address, count=20, size=size, at_once=1) == 20


@pytest.mark.parametrize("host", ["client", "balancer"])
def test_a_new_access_list_stops_an_open_flow(site: Site, host: str) -> None:
    net, dataplane = site.net, site.dataplane
    site.give_slots("plain", 1)
    access = AccessList.of(deny=(f"{CLIENT}/32", f"{PUBLIC}/32"))
    denying = tuple(replace(one, access=access) if one.service == "plain" else one for one in SETTINGS.listeners)
    with replace(net, client=getattr(net, host)).connection(PUBLIC, ORDINARY["plain"].port) as (client, server):
        assert send_both_directions(client, server, b"first") == (b"first", b"first")
        with namespace(net.balancer):
            start = start_of(dataplane)
            start.maps.access.load(access)
            assert dataplane.update_services(replace(SETTINGS, listeners=denying)) is Need.NOTHING
            try:
                before = dataplane.verdicts()
                client.sendall(b"second")
                eventually(lambda: bool(verdicts_since(dataplane, before)))
                assert "forwarded" not in verdicts_since(dataplane, before)
            finally:
                assert dataplane.update_services(SETTINGS) is Need.NOTHING


def test_merged_segments_that_are_too_big_get_an_icmp_error(site: Site) -> None:
    net = site.net
    site.give_slots("plain", 1)
    with net.connection(PUBLIC, ORDINARY["plain"].port) as (client, server), ExitStack() as stack:
        stack.callback(net.ip, net.client, "route", "flush", "cache")
        stack.callback(site.add_node, 1, NODE, NODE6)
        net.ip(net.balancer, "route", "add", NODE, "dev", "private", "mtu", "1300")
        stack.callback(net.ip, net.balancer, "route", "del", NODE)
        with namespace(net.balancer):
            eventually(lambda: live.reachable(site.dataplane) and site.dataplane.nodes.next_hops(1)[0].mtu == 1300)
        before = site.dataplane.verdicts()
        assert send_both_directions(client, server, DATA) == (DATA, DATA)
        assert verdicts_since(site.dataplane, before)["too_big"]
        assert client.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) <= 1260
    with namespace(net.balancer):
        eventually(lambda: live.reachable(site.dataplane) and site.dataplane.nodes.next_hops(1)[0].mtu == 1500)


def test_the_machine_keeps_its_own_traffic_and_unknown_flows_get_a_reset(site: Site) -> None:
    net, pair = site.net, DetourPair("public")
    with replace(net, node=net.balancer).connection(PUBLIC, 9000, 9000) as (client, server):
        assert_stays_whole(net, client, server, pair)
    before = site.dataplane.verdicts()
    with raw_socket(net.client) as raw:
        segment = IP(src=CLIENT, dst=PUBLIC) / TCP(sport=999, dport=ORDINARY["plain"].port, flags="A", ack=7)
        raw.send(bytes(Ether(src=net.mac(net.client), dst=mac_of(net)) / segment))
        reset, _ = next_frame(raw, TCP, 999)
    assert (reset[TCP].flags, reset[TCP].seq) == ("R", 7)
    assert verdicts_since(site.dataplane, before)["no_flow"] == 1


def next_frame(raw: socket.socket, protocol: type, port: int) -> tuple[Ether, int]:
    """Return the next frame to this port, and the VLAN that the kernel has taken out of it."""
    raw.setsockopt(SOL_PACKET, PACKET_AUXDATA, 1)
    while True:
        data, ((_, _, details),), *_ = raw.recvmsg(1 << 16, 100)
        frame = Ether(data)
        if protocol in frame and frame[protocol].dport == port:
            return frame, int.from_bytes(details[16:18], "little")


def test_replies_follow_the_vlan_of_a_client(site: Site) -> None:
    """XDP learns the first tag, and TC the second one, when it next refreshes the flow."""
    net, link = site.net, Ether(src=site.net.mac(site.net.client), dst=mac_of(site.net))
    with raw_socket(net.client) as raw, net.datagrams(net.node, NODE, DNS_ON_NODES) as node:
        for vlan in (7, 8):
            raw.send(bytes(link / Dot1Q(vlan=vlan) / IP(src="192.0.2.7", dst=PUBLIC) / UDP(sport=998, dport=DNS)))
            node.sendto(b"answer", node.recvfrom(100)[1])
            assert next_frame(raw, UDP, 998)[1] == vlan


@pytest.mark.thorough("loads more programs")
@pytest.mark.parametrize("remembers", [False, True])
def test_l2_and_l3(net: Network, remembers: bool) -> None:
    """The node answers over a link of its own. Its XDP program makes the kernel cut tunnel packets into segments."""
    ports = {"web": ("l2", 4, 81), "dns": ("l3", 4, 82), "outer6": ("l3", 6, 83)}
    listeners = tuple(
        Listener(name, address, port, "tcp", port, mode, tunnel)
        for name, (mode, tunnel, port) in ports.items()
        for address in (VIP, VIP6)
    )
    net.offload(net.client, "tx", "on")
    net.offload(net.node, "rx", "off")
    net.offload(net.balancer, "tx", "off", interface="private")
    net.ip(net.node, "link", "add", "back", "type", "veth", "peer", "name", "back", "netns", net.client)
    net.address(net.node, "back", ("198.18.0.1", "fd01::1"))
    net.address(net.client, "back", ("198.18.0.2", "fd01::2"))
    for address, front, client, back in ((VIP, PUBLIC, CLIENT, "198.18.0.2"), (VIP6, PUBLIC6, CLIENT6, "fd01::2")):
        net.ip(net.node, "route", "add", client, "via", back)
        net.ip(net.client, "route", "add", address, "via", front)
    prepare_node(net, "back")
    with closing(live.started(net, replace(live.SETTINGS, hook="tc", listeners=listeners))) as dataplane:
        Site(net, dataplane, {}).give_slots("outer6", 1)
        dataplane.flows.reported.maps.set_unreported(frozenset({1} if remembers else ()))
        for (mode, _, port), address in product(ports.values(), (VIP, VIP6)):
            before = dataplane.verdicts()
            with net.connection(address, port, port) as (client, server):
                assert_stays_whole(net, client, server, DetourPair("public"))
                assert len(dataplane.flows.reported.table) == remembers
            assert verdicts_since(dataplane, before)["bridged" if mode == "l2" else "tunnelled"]
    assert statistic(net.node, "TcpInCsumErrors") == 0


@pytest.mark.thorough("loads more programs")
@pytest.mark.parametrize("hook", ["tc", "xdp"])
def test_floating_addresses_on_one_interface(hook: str) -> None:
    """With XDP on the interface, the local client's segments leave through a link that XDP redirects to."""
    settings = replace(two_balancers.FIRST, hook=hook, public_interface="arm", private_interface="arm")
    with one_arm() as net, closing(live.started(net, settings)) as dataplane:
        assert dataplane.attachments == {"arm": "tc" if hook == "tc" else "native, tc"}
        assert [resolve_mac(net, net.client, address, 0.2) for address in (FLOATING, FLOATING6)] == ["", ""]
        dataplane.serve_address(0, FOR_EVER_MS)
        pairs = {net.balancer: VethPair("arm")} | ({net.client: DetourPair("arm")} if hook == "tc" else {})
        for (host, pair), address in product(pairs.items(), (FLOATING, FLOATING6)):
            with replace(net, client=host).connection(address) as (client, server):
                assert_stays_whole(net, client, server, pair)


@pytest.mark.thorough("loads more programs")
def test_another_load_balancer_passes_new_flows_to_the_holder() -> None:
    settings = replace(two_balancers.FIRST, hook="tc")
    with two_balancers.running_pair(settings) as (pair, holder, other):
        net = pair.first
        with namespace(net.balancer):
            holder.serve_address(0, FOR_EVER_MS)
        two_balancers.settled(pair, net)
        eventually(lambda: knows_holder(pair.second, other))
        net.ip(net.client, "neigh", "replace", FLOATING, "lladdr", mac_of(pair.second), "dev", "eth0")
        with net.connection(FLOATING) as (client, server):
            assert send_both_directions(client, server, DATA) == (DATA, DATA)
        assert other.verdicts()["to_holder"] > 0


def knows_holder(net: Network, dataplane: BpfDataplane) -> bool:
    time.sleep(0.01)
    with namespace(net.balancer):
        dataplane.refresh_neighbours()
    return bool(start_of(dataplane).program.maps["globals"].field("holders").cast("Q")[1])
