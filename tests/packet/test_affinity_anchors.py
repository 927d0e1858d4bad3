"""Test that a client with affinity stays with the member that has its open l4 flows, wherever its slot goes."""

from typing import Any

import pytest
from scapy.layers.l2 import Ether

from gale.core.forwarding.view import StickyMembers
from gale.dataplane.balancing.affinity import CLOSING_AFTER_S, ClientAffinity
from gale.dataplane.counters import ConnectionCounts
from gale.dataplane.settings import ListenerOption
from gale.linux.bpf.test_run import run_program
from tests.packet.balancer import SETTINGS, Balancer, with_listeners
from tests.packet.member_selection import eject, serve
from tests.packet.packets import NODE_A, NODE_B, SECOND_VIP, TLS, FrameBuilder

A, B = 1, 2
CONTROL = 2000


class Site:
    """A Site is a service whose slots all belong to node A at first, and one client."""

    def __init__(self, balancer: Balancer, version: int) -> None:
        self.balancer, self.builder = balancer, FrameBuilder(version)
        self.affinity = ClientAffinity(balancer.program)
        self._members: StickyMembers = {}
        self._port = 5000
        self.change(NODE_A, {A: False})

    def change(self, owner: str | None, draining: dict[int, bool]) -> None:
        members = {(number, self.builder.version): drains for number, drains in draining.items()}
        self.affinity.set_members("web", self._members, members)
        self._members = members
        self.balancer.set_slots(owner)

    def drain(self) -> None:
        self.change(NODE_B, {A: True, B: False})

    def scan(self, now_s: float = 0) -> None:
        list(self.affinity.scan(now_s))

    def next_node(self, port: int = 0, **fields: Any) -> int:
        """Send the first packet of a new flow, and return its node."""
        self._port += 1
        before = self.balancer.traffic()[NODE_A]
        first = self.builder.from_client("S", sport=port or self._port, **fields)
        assert self.balancer.public(first).verdict == "opened"
        return B if self.balancer.traffic()[NODE_A] == before else A

    def connect(self, port: int = CONTROL) -> int:
        number = self.next_node(port)
        self.balancer.private(self.builder.from_node("SA", node=NODE_A if number == A else NODE_B, dport=port))
        self.balancer.public(self.builder.from_client("A", sport=port, seq=1))
        return number

    def close(self, port: int = CONTROL) -> None:
        self.balancer.public(self.builder.from_client("FA", sport=port, seq=1))
        self.balancer.private(self.builder.from_node("FA", dport=port, seq=1, ack=2))


@pytest.fixture(scope="module")
def with_affinity(bpf: None) -> Balancer:
    return Balancer(with_listeners(SETTINGS, affinity=True))


@pytest.fixture(params=[4, pytest.param(6, marks=pytest.mark.release)])
def site(with_affinity: Balancer, request: pytest.FixtureRequest) -> Site:
    with_affinity.reset()
    with_affinity.table("affinities").clear()
    return Site(with_affinity, request.param)


@pytest.mark.parametrize("drains", [True, False])
def test_a_client_stays_until_its_last_connection_ends(site: Site, drains: bool) -> None:
    site.connect()
    site.change(NODE_B, {A: drains, B: False})
    site.balancer.set_slots(NODE_B, "tls")
    assert (site.next_node(), site.next_node(to=SECOND_VIP)) == (A, A)
    assert (site.next_node(client="198.51.100.99"), site.next_node(dport=TLS)) == (B, B)
    assert site.affinity.followers() == ({("web", A): 2} if drains else {})
    site.connect(3000)
    site.close()
    assert site.next_node() == A
    site.close(3000)
    assert site.next_node() == B


def test_an_idle_connection_outlasts_short_ones_until_it_expires(site: Site) -> None:
    site.connect()
    site.drain()
    for port in range(3000, 3020):
        site.balancer.idle(300)
        assert site.connect(port) == A
        site.close(port)
    site.balancer.idle(1500)
    assert site.next_node() == B


def test_a_drain_ends_although_connections_overlap(site: Site) -> None:
    site.connect()
    site.drain()
    site.scan()
    site.scan(CLOSING_AFTER_S)
    assert site.connect(3000) == A
    site.scan(CLOSING_AFTER_S + 1)
    site.close()
    assert site.connect(3001) == B
    site.change(NODE_A, {A: False, B: False})
    site.scan(CLOSING_AFTER_S + 2)
    assert site.next_node() == B, "its connection to A does not pull it back"


def test_a_scan_adds_the_flows_that_found_the_list_full(site: Site) -> None:
    for port in range(3000, 3016):
        site.connect(port)
    site.drain()
    for port in range(3000, 3015):
        site.close(port)
    site.scan()
    assert site.next_node() == A


def test_the_last_member_keeps_its_clients_while_it_drains(site: Site) -> None:
    site.connect()
    site.change(None, {A: True})
    assert site.next_node() == A


@pytest.mark.parametrize("fault", ["removed", "ejected", "number reused", "refuses"])
def test_a_client_leaves_a_member_that_cannot_serve(site: Site, fault: str) -> None:
    site.builder = FrameBuilder(4)
    site.drain()
    site.balancer.set_slots(NODE_A)
    site.connect()
    site.drain()
    assert site.next_node(3000) == A
    if fault == "removed":
        site.change(NODE_B, {B: False})
    elif fault == "ejected":
        eject(site.balancer, A)
    elif fault == "number reused":
        site.balancer.set_node(A, "10.0.0.99")
    else:
        assert site.balancer.private(site.builder.from_node("RA", dport=3000)).verdict == "retry_asked"
    assert site.next_node(3000 if fault == "refuses" else 0) == B


def test_spoofed_syns_leave_no_entries(site: Site) -> None:
    site.connect()
    before = list(site.balancer.table("affinities").items())
    frame, at = bytes(site.builder.from_client("S")), 28 if site.builder.version == 4 else 36
    for host in range(5000):
        run_program(site.balancer.program.public_fd, frame[:at] + host.to_bytes(2) + frame[at + 2 :])
    assert len(site.balancer.flows.indexes()) > 4000
    site.drain()
    site.scan()
    assert list(site.balancer.table("affinities").items()) == before
    assert site.next_node() == A


def test_only_a_lasting_udp_flow_keeps_its_client(site: Site) -> None:
    site.builder = FrameBuilder(site.builder.version, "udp")
    site.next_node(CONTROL)
    site.balancer.private(site.builder.from_node(dport=CONTROL))
    site.drain()
    site.scan()
    assert site.next_node() == B
    for _ in range(4):
        site.balancer.idle(1.1)
        site.balancer.public(site.builder.from_client(sport=CONTROL))
        site.balancer.private(site.builder.from_node(dport=CONTROL))
    site.scan()
    assert site.next_node() == A
    site.balancer.idle(181)
    assert site.next_node() == B


def test_the_proxy_protocol_needs_no_scan(site: Site) -> None:
    serve(site.balancer, affinity=True, options=ListenerOption.PROXY_PROTOCOL)
    syn = Ether(site.balancer.public(site.builder.from_client("S", seq=1000)).packet)
    site.balancer.private(site.builder.from_node("SA", ack=syn.seq + 1))
    assert site.balancer.public(site.builder.from_client("A", seq=1001)).verdict == "proxy_sent"
    site.drain()
    assert site.next_node() == A


def test_a_recount_for_least_connections_leaves_the_members_alone(site: Site) -> None:
    site.connect()
    site.drain()
    list(ConnectionCounts(site.balancer.program).recount({}))
    assert site.next_node() == A
