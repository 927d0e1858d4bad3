"""Test the attached programs with real sockets."""

import asyncio
import os
from dataclasses import astuple, replace
from operator import sub

import pytest
from scapy.layers.inet import IP, TCP
from scapy.layers.l2 import Dot1Q, Ether

from gale.dataplane.dataplane import BpfDataplane
from gale.linux.netlink import attach
from gale.types import PacketQuery, Traffic
from tests.packet.live import (
    SETTINGS,
    SETTINGS4,
    WEB,
    WEB_ON_NODES,
    assert_forwards,
    datagrams,
    exchange,
    remove_node,
    sent_by_xdp,
    started,
    verdicts_since,
)
from tests.packet.network import (
    CLIENT,
    CLIENT6,
    NODE,
    PRIVATE,
    PRIVATE6,
    PUBLIC,
    PUBLIC6,
    Network,
    eventually,
    network,
    one_arm,
    raw_socket,
)
from tests.packet.sockets import expect_reset
from tests.packet.two_balancers import mac_of

MEGABYTES = 4
MTU = 1500


@pytest.fixture
def net(shared_net: Network) -> Network:
    return shared_net


@pytest.mark.parametrize(("service", "source"), [(PUBLIC, PRIVATE), (PUBLIC6, PRIVATE6)])
def test_megabytes_and_datagrams_in_both_directions(
    net: Network, dataplane: BpfDataplane, service: str, source: str
) -> None:
    data, before = os.urandom(MEGABYTES << 20), dataplane.verdicts()
    assert exchange(net, data, service) == (data, data, source)
    counted = verdicts_since(dataplane, before)
    assert counted["opened"] == 1
    assert counted["returned"] < len(data) / MTU / 2, "large segments were cut"
    assert datagrams(net, service, count=1000, size=1024) == 1000
    assert verdicts_since(dataplane, before)["opened"] == 2
    assert not attach.filters("public", "gale_handover"), "no frame needs TC, because everything fits"


def test_traffic_is_counted_by_service_and_node(net: Network, dataplane: BpfDataplane) -> None:
    before, data = asyncio.run(dataplane.counters()), bytes(100_000)
    exchange(net, data)
    datagrams(net, PUBLIC, count=10, size=1000)
    now = asyncio.run(dataplane.counters())
    web, dns = (_difference(now.services[name], before.services.get(name)) for name in ("web", "dns"))
    assert web.flows == dns.flows == 1
    assert (dns.in_packets, dns.in_bytes, dns.out_packets, dns.out_bytes) == (10, 10_280, 10, 10_280)
    assert min(web.in_bytes, web.out_bytes) > len(data)
    node = _difference(now.nodes[1], before.nodes.get(1))
    assert node.in_bytes == web.in_bytes + dns.in_bytes
    assert node.out_packets == web.out_packets + dns.out_packets


def _difference(now: Traffic, before: Traffic | None) -> Traffic:
    return Traffic(*map(sub, astuple(now), astuple(before or Traffic())))


def test_a_packet_without_a_flow_is_answered_with_a_reset(net: Network, dataplane: BpfDataplane) -> None:
    """This keeps a client from hanging, for example after the flow table is lost."""
    before = dataplane.verdicts()
    with net.connection() as (client, _):
        remove_node(dataplane)
        client.sendall(b"hello")
        expect_reset(client)
    assert verdicts_since(dataplane, before)["node_gone"] > 0


def test_a_reply_out_of_a_vlan(net: Network, dataplane: BpfDataplane) -> None:
    """The kernel removes the tag before TC sees the frame. The client gets the reply untagged, like its own frames."""
    with net.connection() as (client, node):
        mac = mac_of(net, "private")
        before = dataplane.verdicts()
        reply = IP(src=NODE, dst=PRIVATE) / TCP(sport=WEB_ON_NODES, dport=node.getpeername()[1], flags="A")
        with raw_socket(net.client) as seen, raw_socket(net.node) as raw:
            raw.send(bytes(Ether(dst=mac) / Dot1Q(vlan=7) / reply))
            frame = Ether(seen.recv(2048))
        assert verdicts_since(dataplane, before)["returned"] == 1
        assert (frame.type, frame[IP].src, frame[TCP].dport) == (0x0800, PUBLIC, client.getsockname()[1])


def test_one_interface_for_both_sides(bpf: None) -> None:
    with one_arm() as net:
        dataplane = started(net, replace(SETTINGS, public_interface="arm", private_interface="arm"))
        assert_forwards(net, os.urandom(MEGABYTES << 20))
        assert dataplane.attachments == {"arm": "native, tc"}
        counts = dataplane.verdicts()
        assert (counts["returned"] > 200, counts["no_service"], counts["not_a_reply"]) == (True, 0, 0)
        assert dataplane.hook_reason.endswith("the nodes' replies are forwarded in XDP")
        assert sent_by_xdp(net, "arm") > counts["forwarded"] + 0.9 * counts["returned"]
        with pytest.raises(ConnectionRefusedError):
            net.connect(WEB + 1)
        assert dataplane.verdicts()["no_service"] == 1, "each packet has one verdict, although it meets both sides"
        dataplane.close()


def test_generic_xdp_is_used_if_the_driver_has_no_native_xdp(bpf: None) -> None:
    """A bridge has no native XDP. Checksum offloading works in generic mode, but segments above the MTU would not."""
    with network() as net:
        net.bridge("bridge0", "public", (PUBLIC, PUBLIC6))
        net.offload(net.client, "tx", "on", "tso", "off", "gso", "off")
        dataplane = started(net, replace(SETTINGS4, public_interface="bridge0"))
        assert dataplane.attachments == {"bridge0": "generic", "private": "tc"}
        data = os.urandom(MEGABYTES << 20)
        assert exchange(net, data)[:2] == (data, data)
        assert datagrams(net, PUBLIC, count=100, size=1024) == 100
        dataplane.close()


@pytest.mark.thorough("more programs to load")
def test_explanations_match_real_flows_and_count_nothing(net: Network, dataplane: BpfDataplane) -> None:
    with net.connection() as (client, node):
        port, source_port = client.getsockname()[1], node.getpeername()[1]
        # The first call compiles, which gives the connection time to settle.
        asyncio.run(dataplane.explain(PacketQuery(CLIENT, port, PUBLIC, WEB)))
        before = asyncio.run(dataplane.counters())
        queries = (
            PacketQuery(CLIENT, port, PUBLIC, WEB),
            PacketQuery(CLIENT, port + 1, PUBLIC, WEB),
            PacketQuery(CLIENT, port + 1, PUBLIC, WEB, opening=True),
            PacketQuery(NODE, WEB_ON_NODES, PRIVATE, source_port),
            PacketQuery(CLIENT, port, PUBLIC, WEB + 1),
        )
        known, unknown, new, reply, other = [asyncio.run(dataplane.explain(query)) for query in queries]
        after = asyncio.run(dataplane.counters())
        explained = {explanation.verdict for explanation in (known, unknown, new, reply, other)}
        assert not explained & verdicts_since(dataplane, before.verdicts).keys(), (
            "neighbours may talk meanwhile, and nobody else"
        )
        assert (after.services, after.nodes) == (before.services, before.nodes)
    assert (known.verdict, known.mode, known.service, known.node) == ("forwarded", "l4", "web", 1)
    assert known.interface == "private"
    assert known.flow is not None
    assert (known.flow.source_port, known.flow.state) == (source_port, "established")
    assert [header.name for header in known.headers] == ["ethernet", "ipv4", "tcp"]
    assert known.headers[1].fields["destination"] == NODE
    assert (unknown.verdict, unknown.flow, unknown.headers) == ("no_flow", None, ())
    assert (new.verdict, new.node, new.flow) == ("opened", 1, None)
    assert new.slot is not None
    assert (reply.verdict, reply.side, reply.interface) == ("returned", "private", "public")
    assert (other.verdict, other.action) == ("no_service", "pass")


def test_an_explanation_names_the_egress_interface(
    net: Network, dataplane: BpfDataplane, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node's IPv4 and IPv6 addresses may be reached through different interfaces."""
    eventually(lambda: not dataplane.nodes.unreachable)
    hops = tuple(
        replace(hop, interface=name) for hop, name in zip(dataplane.nodes.next_hops(1), ("four", "six"), strict=True)
    )
    monkeypatch.setattr(dataplane.nodes.tracker, "next_hops", lambda _: hops)
    for client, service, interface in ((CLIENT, PUBLIC, "four"), (CLIENT6, PUBLIC6, "six")):
        query = PacketQuery(client, 40_000, service, WEB, opening=True)
        assert asyncio.run(dataplane.explain(query)).interface == interface
