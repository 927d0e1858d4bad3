"""Test single packets for floating addresses: ARP and neighbour discovery, and flows of other load balancers."""

import socket
import struct
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from functools import reduce
from operator import truediv
from typing import Any

import pytest
from scapy.layers.inet6 import ICMPv6ND_NA, ICMPv6ND_NS, ICMPv6NDOptDstLLAddr, ICMPv6NDOptSrcLLAddr, IPv6
from scapy.layers.l2 import ARP, Dot1Q, Ether
from scapy.packet import Packet

from gale.core.config.shared_config import FloatingAddress
from gale.core.floating.announcements import FrameKind
from gale.core.floating.without_quorum import UNTIL_REPLACED_MS, UNTIL_REPLACED_QUIETLY_MS
from gale.dataplane.encoding.packets import announcements, probe
from gale.dataplane.floating.announcement_socket import AnnouncementSocket
from gale.dataplane.floating.announcer import AddressAnnouncer
from gale.dataplane.listening.local_addresses import set_macs
from gale.dataplane.settings import DataplaneSettings
from tests.packet.balancer import Balancer, clear_globals, mac
from tests.packet.cases import every_builder, every_tcp, every_udp
from tests.packet.floating import FLOATING, SOURCE, SOURCE6, TCP4, TCP6, source_of
from tests.packet.packets import (
    BUILDERS,
    PRIVATE_MAC,
    PUBLIC_MAC,
    ROUTER,
    ROUTER_MAC,
    SECOND_VIP,
    SIX,
    SPORT,
    VIP,
    WEB,
    FrameBuilder,
)

OTHER_MAC = "02:00:00:00:01:99"
"""This is the MAC address of another load balancer."""
FOR_EVER_MS, S = 1 << 40, 1_000_000_000
ALL, ALL_NODES = "ff:ff:ff:ff:ff:ff", "33:33:00:00:00:01"
LO_MAC = "00:00:00:00:00:00"
"""A test run of a TC program arrives on `lo`, which has this MAC address."""


class Floating(Balancer):
    """A Floating is a load balancer with a floating address, whose lease the tests can set."""

    def __init__(self, settings: DataplaneSettings = FLOATING) -> None:
        super().__init__(settings, with_dsr=False)
        self.addresses = AddressAnnouncer(settings, self.program.maps)

    def lease(self, ends_in_s: float = 1000, came_s_ago: float = 1000) -> None:
        """Set when the lease ends, and how long ago this load balancer acquired the address."""
        now = time.monotonic_ns()
        until, since = (max(1, now + int(seconds * S)) for seconds in (ends_in_s, -came_s_ago))
        self.table("leases").update(1, struct.pack("=2Q", until, since))


@pytest.fixture(scope="module")
def loaded_floating(bpf: None) -> Iterator[Floating]:
    balancer = Floating()
    yield balancer
    balancer.addresses.close()


@pytest.fixture
def balancer(loaded_floating: Floating) -> Floating:
    loaded_floating.reset()
    loaded_floating.lease()
    set_macs(loaded_floating.program.maps, [mac(PUBLIC_MAC)], [mac(PRIVATE_MAC), bytes(6)])
    clear_globals(loaded_floating.program.maps, "holders", "is_searching")
    loaded_floating.table("claims").clear()
    loaded_floating.table("load_balancers").clear()
    return loaded_floating


def solicitation(target: str, source: str = SIX[ROUTER], to: str = "33:33:ff:00:00:80") -> Packet:
    frame = Ether(src=ROUTER_MAC, dst=to) / IPv6(src=source, dst="ff02::1:ff00:80", hlim=255) / ICMPv6ND_NS(tgt=target)
    return frame if source == "::" else frame / ICMPv6NDOptSrcLLAddr(lladdr=ROUTER_MAC)


def advertisement(target: str, own: str, to: str = ROUTER_MAC, asker: str = SIX[ROUTER], solicited: int = 1) -> Packet:
    return (
        Ether(src=own, dst=to)
        / IPv6(src=target, dst=asker, hlim=255)
        / ICMPv6ND_NA(R=0, S=solicited, O=1, tgt=target)
        / ICMPv6NDOptDstLLAddr(lladdr=own)
    )


def question(target: str, to: str = ALL, tags: tuple[Packet, ...] = (), asker: str = ROUTER) -> Packet:
    """Return an ARP request."""
    request = ARP(op=1, hwsrc=ROUTER_MAC, psrc=asker, hwdst="00:00:00:00:00:00", pdst=target)
    return reduce(truediv, (Ether(src=ROUTER_MAC, dst=to), *tags, request))


def answer(target: str, own: str = PUBLIC_MAC, tags: tuple[Packet, ...] = (), asker: str = ROUTER) -> Packet:
    """Return an ARP reply."""
    reply = ARP(op=2, hwsrc=own, psrc=target, hwdst=ROUTER_MAC, pdst=asker)
    return reduce(truediv, (Ether(src=own, dst=ROUTER_MAC), *tags, reply))


@pytest.mark.parametrize("tags", [(), (Dot1Q(vlan=7),), (Dot1Q(vlan=7), Dot1Q(vlan=8))], ids=len)
@pytest.mark.parametrize("to", [ALL, PUBLIC_MAC])
def test_arp_is_answered_in_its_vlans(balancer: Floating, to: str, tags: tuple[Packet, ...]) -> None:
    for asker in (ROUTER, "0.0.0.0"):  # An RFC 5227 probe comes from a host that has no address yet.
        balancer.public(question(VIP, to, tags, asker)).must_be(
            "address_answered", answer(VIP, PUBLIC_MAC, tags, asker)
        )


def test_solicitations_are_answered(balancer: Floating) -> None:
    target = SIX[VIP]
    reply = advertisement(target, PUBLIC_MAC)
    balancer.public(solicitation(target)).must_be("address_answered", reply)
    balancer.public(solicitation(target, to=PUBLIC_MAC)).must_be("address_answered", reply)
    balancer.public(bytes(solicitation(target)) + bytes(20)).must_be("address_answered", reply)
    dad_probe = solicitation(target, source="::")
    to_all = advertisement(target, PUBLIC_MAC, ALL_NODES, "ff02::1", solicited=0)
    balancer.public(dad_probe).must_be("address_answered", to_all)


@pytest.mark.parametrize("address", [VIP, SIX[VIP]], ids=["IPv4", "IPv6"])
def test_without_a_quorum_only_the_probing_load_balancer_gets_the_reply(balancer: Floating, address: str) -> None:
    """A broadcast would draw all neighbours to this machine, although the other one may have the better claim."""
    (request,), is_searching = probe(mac(OTHER_MAC), address), balancer.table("globals").field("is_searching")
    to_all = balancer.public(request).packet
    is_searching[0] = 1
    assert (to_all[0] & 1, balancer.public(request).packet) == (1, mac(OTHER_MAC) + to_all[6:])


def test_nodes_get_the_private_mac_address(balancer: Floating) -> None:
    balancer.private(question(SOURCE, LO_MAC)).must_be("address_answered", answer(SOURCE, PRIVATE_MAC))
    balancer.private(solicitation(SOURCE6, to=LO_MAC)).must_be("address_answered", advertisement(SOURCE6, PRIVATE_MAC))


@pytest.mark.parametrize("ends_in_s", [-0.001, -1000])
def test_no_request_is_answered_after_the_lease(balancer: Floating, ends_in_s: float) -> None:
    balancer.lease(ends_in_s)
    for request in (question(VIP), question(VIP, PUBLIC_MAC), solicitation(SIX[VIP])):
        balancer.public(request).must_be("not_held", request)
    for request in (question(SOURCE, LO_MAC), solicitation(SOURCE6, to=LO_MAC)):
        balancer.private(request).must_be("not_held", request)


def leave_to_kernel(balancer: Floating, until_ms: int) -> None:
    balancer.table("leases").update(1, struct.pack("=2Q", until_ms * 1_000_000, 1))


def test_after_the_last_stop_only_neighbours_that_know_the_mac_address_are_answered(balancer: Floating) -> None:
    leave_to_kernel(balancer, UNTIL_REPLACED_QUIETLY_MS)
    for request in (question(VIP), question(VIP, asker="0.0.0.0"), solicitation(SIX[VIP])):
        balancer.public(request).must_be("not_held", request)
    for request in (question(VIP, PUBLIC_MAC), solicitation(SIX[VIP], to=PUBLIC_MAC)):
        assert balancer.public(request).verdict == "address_answered"
    leave_to_kernel(balancer, UNTIL_REPLACED_MS)
    assert balancer.public(question(VIP)).verdict == "address_answered"


@every_tcp
@pytest.mark.parametrize("until_ms", [UNTIL_REPLACED_MS, UNTIL_REPLACED_QUIETLY_MS], ids=["alone", "last"])
def test_after_the_last_stop_flows_open_until_another_load_balancer_announces_the_address(
    balancer: Floating, builder: FrameBuilder, until_ms: int
) -> None:
    address = builder.address(VIP)
    leave_to_kernel(balancer, until_ms)
    balancer.public(probe(mac(OTHER_MAC), address)[0])
    assert balancer.public(builder.from_client("S")).verdict == "opened"
    balancer.reset()
    balancer.table("load_balancers").clear()
    leave_to_kernel(balancer, until_ms)
    balancer.public(announcements(mac(OTHER_MAC), address)[-1])
    assert balancer.public(builder.from_client("S")).verdict == "to_holder"
    assert balancer.public(question(VIP, PUBLIC_MAC)).verdict == "not_held"


def test_requests_for_other_addresses_are_left_to_the_kernel(balancer: Floating) -> None:
    for request, verdict in (
        (question(SECOND_VIP), "other_host"),
        (question(SECOND_VIP, PUBLIC_MAC), "not_ip"),
        (question(SOURCE), "other_host"),
        (solicitation(SIX[SECOND_VIP]), "other_host"),
        (solicitation(SIX[SECOND_VIP], to=PUBLIC_MAC), "other_protocol"),
    ):
        balancer.public(request).must_be(verdict, request)
    request = question(VIP, LO_MAC)
    balancer.private(request).must_be("not_a_reply", request)


@every_udp
def test_a_last_fragment_of_two_bytes(balancer: Floating, builder: FrameBuilder) -> None:
    assert balancer.public(builder.from_client()).verdict == "opened"
    for part in builder.fragments(builder.from_client(payload=bytes(18))):
        assert balancer.public(part).verdict == "forwarded"


def from_node(builder: FrameBuilder, flags: str = "A", **more: Any) -> Packet:
    return builder.from_node(flags, to=source_of(builder), **more)


@every_tcp
def test_segments_without_a_flow_are_dropped_just_after_a_move(balancer: Floating, builder: FrameBuilder) -> None:
    balancer.lease(came_s_ago=0)
    assert balancer.public(builder.from_client("A")).verdict == "flow_awaited"
    assert balancer.public(builder.from_client("R")).verdict == "no_flow"
    assert balancer.public(builder.from_client("SA")).verdict == "no_flow"
    assert balancer.public(builder.from_client("S")).verdict == "opened"
    balancer.lease(came_s_ago=3)
    assert balancer.public(builder.from_client("A", sport=9)).verdict == "no_flow"


@every_tcp
def test_data_of_an_unknown_connection_reaches_no_client(balancer: Floating, builder: FrameBuilder) -> None:
    """The flow has got a port at which its node still has a connection that was never replicated."""
    balancer.public(builder.from_client("S"))
    assert balancer.private(from_node(builder, ack=1 << 30, payload=b"secret")).verdict == "wrong_connection"
    assert balancer.private(from_node(builder, ack=1 << 30)).verdict == "returned", "its RST will free the port"


@every_tcp
def test_a_handshake_of_another_load_balancer_reaches_no_former_client(
    balancer: Floating, builder: FrameBuilder
) -> None:
    """The SYN has passed the former holder, and the SYN/ACK arrives here, where its port has an ended flow."""
    balancer.public(builder.from_client("S"))
    balancer.private(from_node(builder, "SA", seq=9))
    balancer.public(builder.from_client("R"))
    assert balancer.private(from_node(builder, "SA", seq=70_000, ack=1 << 30)).verdict == "wrong_connection"
    assert balancer.private(from_node(builder, "SA", seq=9)).verdict == "returned"


def test_a_lease_that_is_renewed_late_does_not_count_as_a_move(balancer: Floating) -> None:
    """A move would make the idle time of all connections start again."""

    def since_after_a_lapse(other_holder: int) -> int:
        balancer.addresses.serve(0, time.monotonic_ns() // 1_000_000 - 1)
        balancer.holders[1] = other_holder
        balancer.addresses.serve(0, FOR_EVER_MS)
        return int(balancer.table("leases")[1].since)

    balancer.addresses.serve(0, FOR_EVER_MS)
    arrived = balancer.table("leases")[1].since
    assert since_after_a_lapse(other_holder=0) == arrived
    assert since_after_a_lapse(other_holder=1) > arrived
    balancer.addresses.serve(0, 0)


@every_tcp
def test_node_packets_for_unknown_flows(balancer: Floating, builder: FrameBuilder) -> None:
    packet = from_node(builder)
    balancer.private(packet).must_be("not_a_reply", packet)
    balancer.lease(came_s_ago=0)
    balancer.private(packet).must_be("flow_awaited", packet)
    assert balancer.private(from_node(builder, "A", dport=1023)).verdict == "flow_awaited"
    assert balancer.private(from_node(builder, "SA", dport=1023)).verdict == "not_a_reply"
    balancer.lease(ends_in_s=-1)
    balancer.private(packet).must_be("not_held", packet)


@every_tcp
def test_each_source_address_has_its_own_ports(balancer: Floating, builder: FrameBuilder) -> None:
    """One client port reaches two services on the same port of a node, one of them at a floating address."""
    for to in (VIP, SECOND_VIP):
        assert balancer.public(builder.from_client("S", to=to)).verdict == "opened"
    assert [flow.source_port for flow in balancer.returns.entries()] == [SPORT, SPORT]
    for to, frame in ((VIP, from_node(builder, "SA")), (SECOND_VIP, builder.from_node("SA"))):
        balancer.private(frame).must_be("returned", builder.to_client("SA", source=to))


@every_builder
def test_a_former_holder_passes_tcp_segments_on_and_translates_datagrams(
    balancer: Floating, builder: FrameBuilder
) -> None:
    """The new holder may need a client's sequence numbers, even if a router has ignored its announcement."""
    assert balancer.public(builder.from_client("S")).verdict == "opened"
    balancer.lease(ends_in_s=-0.1)
    packet = builder.from_client("A")
    assert balancer.public(packet).verdict == "forwarded", "nobody else has the address yet"
    for frame in announcements(mac(OTHER_MAC), builder.address(VIP)):
        balancer.public(frame)
    assert balancer.public(packet).verdict == ("to_holder" if builder.tcp else "forwarded")
    packet.src = OTHER_MAC
    assert balancer.public(packet).verdict == "forwarded", "it must not go back and forth"


@every_tcp
@pytest.mark.parametrize("flags", ["S", "A"])
def test_packets_without_a_flow_go_to_the_holder(balancer: Floating, builder: FrameBuilder, flags: str) -> None:
    balancer.lease(ends_in_s=-0.1)
    packet = builder.from_client(flags)
    assert balancer.public(packet).verdict == ("opened" if flags == "S" else "no_flow"), "nobody else has it yet"
    balancer.forget_flows()
    verdicts = [balancer.public(frame).verdict for frame in announcements(mac(OTHER_MAC), builder.address(VIP))]
    assert verdicts == (["address_claimed", "other_host"] if builder.version == 4 else ["other_host"])
    sent = builder.from_client(flags, ttl=63)
    sent.src, sent.dst = PUBLIC_MAC, OTHER_MAC
    balancer.public(packet).must_be("to_holder", bytes(sent) + mac(ROUTER_MAC) + b"ga")
    packet.src = OTHER_MAC
    balancer.public(packet).must_be("not_held", packet)
    last = builder.from_client(flags, ttl=1)
    balancer.public(last).must_be("ttl_expired", last)


def test_a_load_balancer_is_known_by_its_probes(balancer: Floating) -> None:
    balancer.lease(ends_in_s=-0.1)
    third = "02:00:00:00:01:77"
    for address in (VIP, SIX[VIP]):
        balancer.table("load_balancers").clear()
        for frame in (*announcements(mac(OTHER_MAC), address), *probe(mac(third), address)):
            balancer.public(frame)
        packet = TCP4.from_client("S")
        packet.src = third
        assert balancer.public(packet).verdict == "not_held"


def answered_to(balancer: Floating, builder: FrameBuilder, frame: Packet | bytes) -> str:
    balancer.forget_flows()
    assert balancer.public(frame).verdict == "opened"
    return balancer.private(from_node(builder, "SA")).packet[:6].hex(":")


PROXY_ARP = Ether(src=ROUTER_MAC, dst=PUBLIC_MAC) / ARP(
    op=2, hwsrc=ROUTER_MAC, psrc=VIP, hwdst=PUBLIC_MAC, pdst="0.0.0.0"
)
OF_ROUTERS = {
    "probe": question(VIP, asker="0.0.0.0"),
    "DAD": solicitation(SIX[VIP], source="::"),
    "DAD with a nonce": solicitation(SIX[VIP], source="::") / b"\x0e\x01random",
    "proxy ARP": PROXY_ARP,
    "proxy discovery": advertisement(SIX[VIP], ROUTER_MAC),
    "gratuitous ARP": question(VIP, asker=VIP),
}


@pytest.mark.parametrize("kind", OF_ROUTERS)
def test_a_router_is_no_load_balancer(balancer: Floating, kind: str) -> None:
    balancer.lease(ends_in_s=-10)
    balancer.public(OF_ROUTERS[kind])
    assert not balancer.holders[1]
    balancer.lease()
    balancer.public(OF_ROUTERS[kind])
    assert {answered_to(balancer, builder, builder.from_client("S")) for builder in (TCP4, TCP6)} == {ROUTER_MAC}


@every_tcp
def test_a_packet_forwarded_to_the_holder_names_its_router(balancer: Floating, builder: FrameBuilder) -> None:
    syn = builder.from_client("S")
    syn.src = OTHER_MAC
    forwarded, known = bytes(syn) + mac(ROUTER_MAC) + b"ga", balancer.table("load_balancers")
    assert answered_to(balancer, builder, forwarded) == OTHER_MAC, "an unknown sender's trailer is padding"
    balancer.public(*probe(mac(OTHER_MAC), builder.address(VIP)))
    assert answered_to(balancer, builder, forwarded) == ROUTER_MAC
    assert answered_to(balancer, builder, syn) == "00:00:00:00:00:00", "the kernel resolves the client"
    known.update(known.items()[0][0], time.monotonic_ns())
    assert answered_to(balancer, builder, syn) == OTHER_MAC, "it is no load balancer any more"


def test_arp_replies_go_to_the_hardware_address_in_the_request(balancer: Floating) -> None:
    relayed = question(VIP)
    relayed.src = OTHER_MAC
    assert balancer.public(relayed).packet == balancer.public(question(VIP)).packet


@pytest.mark.parametrize("address", [VIP, SIX[VIP]])
def test_a_load_balancers_probe_gets_an_announcement(balancer: Floating, address: str) -> None:
    reply = announcements(mac(PUBLIC_MAC), address)[-1]
    balancer.public(*probe(mac(OTHER_MAC), address)).must_be("address_answered", reply)


@pytest.mark.parametrize("address", [VIP, SOURCE])
def test_the_kernel_sees_no_martians(balancer: Floating, address: str) -> None:
    """The kernel checks only the senders of requests. From replies, it learns where to route its clients."""
    request, reply = announcements(mac(OTHER_MAC), address)
    assert balancer.public(request).verdict == balancer.private(request).verdict == "address_claimed"
    assert balancer.public(reply).verdict == balancer.private(reply).verdict == "other_host"


def test_containers_on_a_macvlan_hear_announcements(balancer: Floating) -> None:
    set_macs(balancer.program.maps, [mac(PUBLIC_MAC), bytes.fromhex("020000000101")], [mac(PRIVATE_MAC), bytes(6)])
    for frame in announcements(mac(OTHER_MAC), VIP):
        balancer.public(frame).must_be("other_host", frame)


def test_without_the_lease_known_flows_are_forwarded_and_a_syn_leaves_them_alone(balancer: Floating) -> None:
    """The SYN may be forged, and the connection may need the copy at the next failover."""
    assert balancer.public(TCP4.from_client("S")).verdict == "opened"
    balancer.lease(ends_in_s=-10)
    for syn in (TCP4.from_client("S"), TCP4.from_client("S", sport=9)):
        balancer.public(syn).must_be("not_held", syn)
    assert balancer.public(TCP4.from_client("A")).verdict == "forwarded"
    assert balancer.private(from_node(TCP4)).verdict == "returned"


def test_a_holder_whose_lease_has_just_lapsed_lets_connections_close(balancer: Floating) -> None:
    """That happens during the election of a new leader."""
    balancer.public(TCP4.from_client("S"))
    balancer.private(from_node(TCP4, "FA"))
    balancer.public(TCP4.from_client("FA"))
    assert "ended" in balancer.returns.entries()[0].flags
    balancer.lease(ends_in_s=-0.1)
    assert balancer.public(TCP4.from_client("FA")).verdict == "forwarded"


def test_the_lease_is_written_before_announcements_to_clients_and_then_nodes(
    balancer: Floating, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise packets would arrive before they are served, or clients would answer probes at the former holder."""
    balancer.lease(ends_in_s=-1)
    announced: list[tuple[str, str]] = []

    def send(out: object, message: FrameKind, address: str) -> None:
        announced.append((address, balancer.public(question(VIP)).verdict))

    addresses = AddressAnnouncer(FLOATING, balancer.program.maps)
    monkeypatch.setattr(AnnouncementSocket, "send", send)
    for source, _ in balancer.program.maps["source_holders"].items():  # as after a boot
        balancer.program.maps["source_holders"].delete(source)
    addresses.begin()
    assert announced == [(address, "not_held") for address in (VIP, SIX[VIP], SOURCE, SOURCE6)], "it asks for holders"
    announced.clear()
    addresses.serve(0, FOR_EVER_MS)
    addresses.close()
    assert announced == [(address, "address_answered") for address in (VIP, SIX[VIP], SOURCE, SOURCE6)]


def test_frames_of_announcements() -> None:
    own = mac(PUBLIC_MAC)
    broadcast = {"hwsrc": PUBLIC_MAC, "psrc": VIP, "pdst": VIP}
    assert announcements(own, VIP) == (
        bytes(Ether(src=PUBLIC_MAC, dst=ALL) / ARP(op=1, hwdst="02:67:61:6c:65:01", **broadcast)),
        bytes(Ether(src=PUBLIC_MAC, dst=ALL) / ARP(op=2, hwdst=ALL, **broadcast)),
    )
    six = SIX[VIP]
    assert announcements(own, six) == (bytes(advertisement(six, PUBLIC_MAC, ALL_NODES, "ff02::1", solicited=0)),)
    (request,) = probe(own, six)
    expected = Ether(src=PUBLIC_MAC, dst="33:33:ff:00:00:80") / IPv6(src="::", dst="ff02::1:ff00:80", hlim=255)
    assert request == bytes(expected / ICMPv6ND_NS(tgt=six) / b"\x0e\x01\x02gale\x01")


def test_a_load_balancer_that_was_silent_for_long_is_no_conflict_when_it_returns(balancer: Floating) -> None:
    with closing(AddressAnnouncer(FLOATING, balancer.program.maps)) as addresses:
        addresses.serve(0, FOR_EVER_MS)
        balancer.public(probe(mac(OTHER_MAC), VIP)[0])
        ((known, _),) = balancer.table("load_balancers").items()
        balancer.table("load_balancers").update(known, 1)  # It was last seen minutes ago.
        for sender, conflicts in ((OTHER_MAC, {}), (ROUTER_MAC, {VIP: ROUTER_MAC})):
            balancer.public(announcements(mac(sender), VIP)[-1])
            addresses._read_claims()
            assert addresses.conflicts == conflicts


# The floating address is also its own source, as `gale-ctl cluster init` sets it up with one interface.

OWN_SOURCE = replace(FLOATING, floating=(FloatingAddress((VIP, SIX[VIP]), (VIP, SIX[VIP])),))


@pytest.fixture(scope="module")
def loaded_own_source(bpf: None) -> Iterator[Floating]:
    balancer = Floating(OWN_SOURCE)
    yield balancer
    balancer.addresses.close()


@pytest.fixture
def own_source(loaded_own_source: Floating) -> Floating:
    """Provide a load balancer that has just got the address, and therefore awaits the flows that it does not know."""
    loaded_own_source.reset()
    loaded_own_source.lease(came_s_ago=0)
    set_macs(loaded_own_source.program.maps, [mac(PUBLIC_MAC)], [mac(PUBLIC_MAC), bytes(6)])
    return loaded_own_source


@pytest.mark.parametrize(  # No UDP flow gets a port below 1024.
    ("builder", "port"),
    [(builder, port) for builder in BUILDERS for port in (SPORT, WEB) if builder.tcp or port != WEB],
)
def test_a_nodes_reply_is_not_taken_for_a_clients_packet(
    own_source: Floating, builder: FrameBuilder, port: int
) -> None:
    """A flow keeps the client's port if it can. The node then replies to the address and port of the service."""
    assert own_source.public(builder.from_client("S", sport=port)).verdict == "opened"
    for flags in ("SA", "A"):
        reply = builder.from_node(flags, to=VIP, dport=port)
        reply[Ether].dst = PUBLIC_MAC
        own_source.public(reply).must_be("no_flow" if port == WEB else "no_service", reply)
        own_source.private(reply).must_be("returned", builder.to_client(flags, dport=port))
    assert len(own_source.returns.entries()) == 1


def test_a_clients_segment_still_awaits_its_flow(own_source: Floating) -> None:
    assert own_source.public(TCP4.from_client("A")).verdict == "flow_awaited"


@pytest.mark.parametrize("ends_in_s", [100, -1], ids=["just after a move", "while the lease has lapsed"])
@every_builder
def test_clients_reach_a_local_program(own_source: Floating, builder: FrameBuilder, ends_in_s: int) -> None:
    """Their packets have no flow, like the replies that are dropped so that the kernel does not reset them."""
    own_source.lease(ends_in_s, came_s_ago=0)
    packet = builder.from_node("A", to=VIP, dport=8443)
    packet[Ether].dst = PUBLIC_MAC
    assert own_source.private(packet).verdict == ("flow_awaited" if ends_in_s > 0 else "not_held")
    with socket.socket(socket.AF_INET6, socket.SOCK_STREAM if "TCP" in packet else socket.SOCK_DGRAM) as program:
        program.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        program.bind(("::", 8443))
        if "TCP" in packet:
            program.listen()
        own_source.private(packet).must_be("not_a_reply", packet)


def test_a_client_on_a_macvlan_is_not_taken_for_a_server_just_after_a_move(own_source: Floating) -> None:
    """Frames between macvlans pass their parent's filters."""
    container, host = "02:00:00:00:01:01", "02:00:00:00:01:02"
    set_macs(own_source.program.maps, [mac(PUBLIC_MAC)], [mac(PRIVATE_MAC), mac(container), mac(host)])
    for frame, verdict in ((TCP4.from_client("S"), "not_a_reply"), (TCP4.from_node("A", to=VIP), "flow_awaited")):
        frame[Ether].src, frame[Ether].dst = container, host
        assert own_source.private(frame).verdict == verdict


def test_arp_is_answered_once(own_source: Floating) -> None:
    request = question(VIP, LO_MAC)
    own_source.public(request).must_be("other_host", request)
    own_source.private(request).must_be("address_answered", answer(VIP))


def test_arp_is_answered_while_all_services_have_other_modes(own_source: Floating) -> None:
    """No TC program is attached then. If XDP passed the request on, the kernel of every load balancer would reply."""
    direct = replace(OWN_SOURCE.listeners[0], address="192.0.2.99", mode="l2")
    try:
        AddressAnnouncer(replace(OWN_SOURCE, listeners=(direct,)), own_source.program.maps).close()
        own_source.public(question(VIP, PUBLIC_MAC)).must_be("address_answered", answer(VIP))
    finally:
        AddressAnnouncer(OWN_SOURCE, own_source.program.maps).close()
