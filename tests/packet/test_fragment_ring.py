"""Test, with real sockets, that a UDP flow stays whole when a router sends its fragments to another load balancer.

The client is its own router: its neighbour entry for the service's address decides where each datagram goes. It sends
from an address to which the load balancers have no route, so replies arrive only if they follow the client's frames.
"""

import asyncio
import itertools
import os
import socket
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass, replace
from itertools import permutations

import pytest

from gale.core.config.shared_config import FloatingAddress
from gale.dataplane.dataplane import BpfDataplane
from gale.dataplane.listening.local_addresses import mac_number
from tests.packet.live import DNS, DNS_ON_NODES, started
from tests.packet.network import NODE, NODE6, PRIVATE, Network, eventually, namespace
from tests.packet.two_balancers import (
    FIRST,
    FLOATING,
    FLOATING6,
    FOR_EVER_MS,
    SECOND_PRIVATE,
    SECOND_PRIVATE6,
    SOURCE,
    SOURCE6,
    Pair,
    mac_of,
    switched,
)

pytestmark = [pytest.mark.timeout(400), pytest.mark.thorough("builds of its own")]

SOURCES = (SOURCE, SOURCE6), ("10.0.0.51", "fd00::51")
ROUTED = replace(
    FIRST,
    floating=(
        FloatingAddress((FLOATING, FLOATING6), SOURCES[0], routed=True),
        FloatingAddress((), SOURCES[1], routed=True),
    ),
)
MEMBERS = f"{PRIVATE}:9090", f"{SECOND_PRIVATE}:9090"
REMOTE = {FLOATING: "192.0.2.7", FLOATING6: "2001:db8:2::7"}
SMALL, LARGE = 200, 4_000
PORTS = itertools.count(20_000)


@dataclass
class Ring:
    """A Ring has two load balancers, each of which holds one source."""

    pair: Pair
    dataplanes: tuple[BpfDataplane, BpfDataplane]

    @property
    def net(self) -> Network:
        return self.pair.first

    def connect(self, is_closed: bool = True) -> None:
        """Make each load balancer the other's successor, or leave both without one."""
        mirrors = {me: dataplane.sharing.mirror for me, dataplane in zip(MEMBERS, self.dataplanes, strict=True)}
        for me, peer in permutations(MEMBERS):

            def is_ready(me: str = me, peer: str = peer) -> bool:
                mirrors[me].update(me, {peer: mirrors[peer].invite(me)}, MEMBERS, peer if is_closed else "")
                return any(entry.ifindex for entry in mirrors[me]._state.peers)

            eventually(is_ready)

    def passed_on(self) -> int:
        return sum(dataplane.verdicts()["to_holder"] for dataplane in self.dataplanes)


@dataclass
class Exchange:
    """An Exchange has the client's and the node's socket of one flow."""

    ring: Ring
    address: str
    client: socket.socket
    node: socket.socket

    def send(self, size: int, through: int) -> tuple[str, int]:
        """Send a datagram through one of the load balancers, and return from where the node gets it."""
        net, data = self.ring.net, os.urandom(size)
        mac = mac_of((self.ring.pair.first, self.ring.pair.second)[through])
        net.ip(net.client, "neigh", "replace", self.address, "lladdr", mac, "dev", "eth0")
        self.client.send(data)
        received, source = self.node.recvfrom(1 << 16)
        assert received == data
        return source[:2]

    def assert_answered(self, source: tuple[str, int]) -> None:
        self.node.sendto(b"answer", source)
        assert self.client.recv(100) == b"answer"


@pytest.fixture(scope="module", params=["xdp", "tc"])
def started_ring(bpf: None, request: pytest.FixtureRequest) -> Iterator[Ring]:
    settings = replace(ROUTED, hook=request.param)
    others = replace(settings, source_address=SECOND_PRIVATE, source_address6=SECOND_PRIVATE6)
    with (
        switched() as pair,
        closing(started(pair.first, settings)) as first,
        closing(started(pair.second, others)) as second,
    ):

        async def announce() -> None:
            first.serve_address(0, FOR_EVER_MS)
            second.serve_address(1, FOR_EVER_MS)
            await asyncio.sleep(0.15)

        with namespace(pair.first.balancer):
            asyncio.run(announce())
        eventually(lambda: bool(first.floating.announced_elsewhere() and second.floating.announced_elsewhere()))
        pair.first.address(pair.first.client, "lo", list(REMOTE.values()))
        yield Ring(pair, (first, second))


@pytest.fixture(params=[FLOATING, FLOATING6], ids=["IPv4", "IPv6"])
def exchange(started_ring: Ring, request: pytest.FixtureRequest) -> Iterator[Exchange]:
    started_ring.connect()
    net, address = started_ring.net, request.param
    with (
        net.datagrams(net.node, NODE6 if ":" in address else NODE, DNS_ON_NODES) as node,
        net.datagrams(net.client, REMOTE[address], next(PORTS)) as client,
    ):
        client.connect((address, DNS))
        yield Exchange(started_ring, address, client, node)


@pytest.mark.parametrize("waits", [True, False], ids=["answered", "unanswered"])
@pytest.mark.parametrize("sizes", [(SMALL, LARGE, SMALL, LARGE), (LARGE, SMALL, LARGE, SMALL)], ids=["small", "large"])
def test_a_flow_stays_where_its_first_datagram_arrived(exchange: Exchange, sizes: tuple[int, ...], waits: bool) -> None:
    sources = set()
    for size in sizes:
        sources.add(source := exchange.send(size, through=size == LARGE))
        if waits:
            exchange.assert_answered(source)
    assert [address in SOURCES[sizes[0] == LARGE] for address, _ in sources] == [True]
    exchange.assert_answered(source)


def test_a_flow_without_fragments_passes_no_other_load_balancer(exchange: Exchange) -> None:
    before = exchange.ring.passed_on()
    exchange.assert_answered(exchange.send(SMALL, through=1))
    assert exchange.ring.passed_on() == before


def test_a_load_balancer_without_a_successor_opens_the_flow_itself(exchange: Exchange) -> None:
    exchange.ring.connect(is_closed=False)
    before = exchange.ring.passed_on()
    exchange.assert_answered(exchange.send(LARGE, through=1))
    assert exchange.ring.passed_on() == before


def test_a_datagram_that_never_returns_to_its_start_is_delivered_after_a_few_stops(exchange: Exchange) -> None:
    """The client poses as a third load balancer, which the other two leave out of their ring."""
    ring, net = exchange.ring, exchange.ring.net
    third = mac_number(bytes.fromhex(net.mac(net.client).replace(":", "")))
    maps = ring.dataplanes[1]._program.maps
    maps["globals"].field("mac_hints")[third % 4096] = 1
    maps["load_balancers"].update(third, 1 << 62)
    before = ring.passed_on()
    try:
        exchange.send(2_000, through=1)
    finally:
        maps["load_balancers"].delete(third)
    assert 2 * 2 < ring.passed_on() - before <= 2 * 9


def test_fragments_that_exceed_the_private_mtu_stay_where_they_arrive(exchange: Exchange) -> None:
    hairpin = exchange.ring.dataplanes[1]._program.maps["hairpin"]
    before, narrow = hairpin[0], hairpin[0]
    narrow.mtu = 1_400
    hairpin.update(0, narrow)
    passed_on = exchange.ring.passed_on()
    try:
        exchange.assert_answered(exchange.send(LARGE, through=1))
    finally:
        hairpin.update(0, before)
    assert exchange.ring.passed_on() == passed_on
