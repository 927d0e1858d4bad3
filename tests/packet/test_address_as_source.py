"""Test a floating address that is also its own source, as `gale-ctl cluster init` sets it up with one interface."""

import socket
import struct
import time
from collections.abc import Iterator
from dataclasses import replace

import pytest
from scapy.layers.l2 import ARP, Ether

from gale.core.config.shared_config import FloatingAddress
from gale.dataplane.floating.announcer import AddressAnnouncer
from gale.dataplane.listening.local_addresses import set_macs
from tests.packet.balancer import Balancer
from tests.packet.floating import FLOATING
from tests.packet.packets import (
    BUILDERS,
    PUBLIC_MAC,
    ROUTER,
    ROUTER_MAC,
    SIX,
    SPORT,
    VIP,
    WEB,
    FrameBuilder,
    builder_id,
)

BOTH = (VIP, SIX[VIP])
SETTINGS = replace(FLOATING, floating=(FloatingAddress(BOTH, BOTH),))
MAC = bytes.fromhex(PUBLIC_MAC.replace(":", ""))


@pytest.fixture(scope="module")
def loaded(bpf: None) -> Iterator[Balancer]:
    balancer = Balancer(SETTINGS, with_dsr=False)
    announcer = AddressAnnouncer(SETTINGS, balancer.program.maps)
    yield balancer
    announcer.close()


@pytest.fixture
def balancer(loaded: Balancer) -> Balancer:
    """Provide a load balancer that has just got the address, and therefore awaits the flows that it does not know."""
    loaded.reset()
    set_macs(loaded.program.maps, [MAC], [MAC, bytes(6)])
    now = time.monotonic_ns()
    loaded.table("leases").update(1, struct.pack("=2Q", now + 10**12, now))
    return loaded


@pytest.mark.parametrize("port", [SPORT, WEB], ids=["usual port", "port of the service"])
@pytest.mark.parametrize("builder", BUILDERS, ids=builder_id)
def test_a_nodes_reply_is_not_taken_for_a_clients_packet(balancer: Balancer, builder: FrameBuilder, port: int) -> None:
    """A flow keeps the client's port if it can. The node then replies to the address and port of the service."""
    assert balancer.public(builder.from_client("S", sport=port)).verdict == "opened"
    for flags in ("SA", "A"):
        reply = builder.from_node(flags, to=VIP, dport=port)
        reply[Ether].dst = PUBLIC_MAC
        balancer.public(reply).must_be("no_flow" if port == WEB else "no_service", reply)
        balancer.private(reply).must_be("returned", builder.to_client(flags, dport=port))
    assert len(balancer.returns.entries()) == 1


def test_a_clients_segment_still_awaits_its_flow(balancer: Balancer) -> None:
    assert balancer.public(FrameBuilder().from_client("A")).verdict == "flow_awaited"


@pytest.mark.parametrize("ends_in_s", [100, -1], ids=["just after a move", "while the lease has lapsed"])
@pytest.mark.parametrize("builder", BUILDERS, ids=builder_id)
def test_clients_reach_a_local_program(balancer: Balancer, builder: FrameBuilder, ends_in_s: int) -> None:
    """Their packets have no flow, like the replies that are dropped so that the kernel does not reset them."""
    now = time.monotonic_ns()
    balancer.table("leases").update(1, struct.pack("=2Q", now + ends_in_s * 10**9, now))
    packet = builder.from_node("A", to=VIP, dport=8443)
    packet[Ether].dst = PUBLIC_MAC
    assert balancer.private(packet).verdict == ("flow_awaited" if ends_in_s > 0 else "not_held")
    with socket.socket(socket.AF_INET6, socket.SOCK_STREAM if "TCP" in packet else socket.SOCK_DGRAM) as program:
        program.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        program.bind(("::", 8443))
        if "TCP" in packet:
            program.listen()
        balancer.private(packet).must_be("not_a_reply", packet)


def test_arp_is_answered_once(balancer: Balancer) -> None:
    # A test run of a TC program arrives on `lo`, whose MAC address is zero.
    request = Ether(src=ROUTER_MAC, dst="00:00:00:00:00:00") / ARP(op=1, hwsrc=ROUTER_MAC, psrc=ROUTER, pdst=VIP)
    reply = ARP(op=2, hwsrc=PUBLIC_MAC, psrc=VIP, hwdst=ROUTER_MAC, pdst=ROUTER)
    balancer.public(request).must_be("other_host", request)
    balancer.private(request).must_be("address_answered", Ether(src=PUBLIC_MAC, dst=ROUTER_MAC) / reply)


def test_arp_is_answered_while_all_services_have_other_modes(balancer: Balancer) -> None:
    """No TC program is attached then. If XDP passed the request on, the kernel of every load balancer would reply."""
    request = Ether(src=ROUTER_MAC, dst=PUBLIC_MAC) / ARP(op=1, hwsrc=ROUTER_MAC, psrc=ROUTER, pdst=VIP)
    reply = ARP(op=2, hwsrc=PUBLIC_MAC, psrc=VIP, hwdst=ROUTER_MAC, pdst=ROUTER)
    direct = replace(SETTINGS.listeners[0], address="192.0.2.99", mode="l2")
    try:
        AddressAnnouncer(replace(SETTINGS, listeners=(direct,)), balancer.program.maps).close()
        balancer.public(request).must_be("address_answered", Ether(src=PUBLIC_MAC, dst=ROUTER_MAC) / reply)
    finally:
        AddressAnnouncer(SETTINGS, balancer.program.maps).close()
