"""Test where l4 replies are sent: along the kernel's routes if they are known, or else to the client's last hop."""

import struct
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path

import pytest
from scapy.layers.l2 import Dot1Q

from gale.dataplane.next_hops.client_routes import RouteKind, entry, key, router_key
from gale.linux.bpf import jiffies
from gale.linux.netlink.policy import Prefix
from tests.packet.balancer import Balancer, mac
from tests.packet.cases import every_builder
from tests.packet.live import SETTINGS4, reachable, send_both_directions, started
from tests.packet.network import CLIENT as CLIENT_HOST
from tests.packet.network import PUBLIC, Network, eventually, namespace
from tests.packet.packets import CLIENT, PUBLIC_MAC, ROUTER_MAC, FrameBuilder

pytestmark = pytest.mark.thorough("many networks")


OTHER_ROUTER = "02:00:00:00:01:aa"
THIRD = "02:00:00:00:01:bb"


class CopiedRoutes:
    """CopiedRoutes fills the map of client routes as gale-lb does when it copies the kernel's table."""

    def __init__(self, balancer: Balancer) -> None:
        self._maps, self._state = balancer.program.maps, 0
        self._maps["client_routes"].clear()

    def put(self, prefix: Prefix, route: bytes) -> None:
        self._maps["client_routes"].update(key(prefix), route)
        self.renew(self._state % 15 + 1)

    def renew(self, state: int, seconds: float = 5) -> None:
        self._state = state
        until = (jiffies.now() + round(seconds * jiffies.per_second())) % (1 << 32)
        uplink = self._maps["uplink"]
        uplink.update(0, uplink.Leaf(ways=state, ways_until=until))


@pytest.fixture
def routes(balancer: Balancer) -> Iterator[CopiedRoutes]:
    routes = CopiedRoutes(balancer)
    yield routes
    balancer.program.maps["uplink"].clear()


def everybody(builder: FrameBuilder) -> Prefix:
    return (bytes(4) if builder.version == 4 else bytes(16)), 0


def client(builder: FrameBuilder) -> Prefix:
    packed = ip_address(builder.address(CLIENT)).packed
    return packed, 8 * len(packed)


def answered_to(balancer: Balancer, builder: FrameBuilder) -> str:
    """Return the destination MAC address of a reply, and check that its source is the one that the client knows."""
    frame = balancer.private(builder.from_node("SA")).packet
    assert frame[6:12] == mac(PUBLIC_MAC)
    return frame[:6].hex(":")


@every_builder
def test_replies_follow_the_routes(balancer: Balancer, routes: CopiedRoutes, builder: FrameBuilder) -> None:
    """The client's packets arrive through one router, and the kernel's route leads to another."""
    balancer.public(builder.from_client("S"))
    assert answered_to(balancer, builder) == ROUTER_MAC
    routes.put(everybody(builder), entry(RouteKind.ROUTER, mac(OTHER_ROUTER), 0))
    for _ in range(3):
        assert answered_to(balancer, builder) == OTHER_ROUTER
        balancer.public(builder.from_client())
        balancer.idle(2)
    routes.put(everybody(builder), entry(RouteKind.ROUTER, mac(THIRD), 0))
    assert answered_to(balancer, builder) == THIRD
    routes.put(client(builder), entry(RouteKind.FROM_FRAMES))
    balancer.public(builder.from_client())
    assert answered_to(balancer, builder) == ROUTER_MAC


@every_builder
def test_a_neighbours_later_frames_override_the_copied_mac_address(
    balancer: Balancer, routes: CopiedRoutes, builder: FrameBuilder
) -> None:
    """A client on the link changes its MAC address twice, and the kernel learns only of the first change."""
    balancer.public(builder.from_client("S"))
    routes.put(client(builder), entry(RouteKind.NEIGHBOUR, mac(OTHER_ROUTER), 0))
    assert answered_to(balancer, builder) == OTHER_ROUTER
    balancer.idle(2)
    frame = bytes(builder.from_client())
    balancer.public(frame[:6] + mac(THIRD) + frame[12:])
    assert answered_to(balancer, builder) == THIRD


@every_builder
def test_without_gale_lb_replies_follow_the_clients_frames(
    balancer: Balancer, routes: CopiedRoutes, builder: FrameBuilder
) -> None:
    balancer.public(builder.from_client("S"))
    routes.put(everybody(builder), entry(RouteKind.ROUTER, mac(OTHER_ROUTER), 0))
    assert answered_to(balancer, builder) == OTHER_ROUTER
    routes.renew(1, seconds=-1)
    balancer.idle(2)
    balancer.public(builder.from_client())
    assert answered_to(balancer, builder) == ROUTER_MAC
    balancer.public(builder.from_client("S", sport=2_000))
    assert balancer.private(builder.from_node("SA", dport=2_000)).packet[:6] == mac(ROUTER_MAC)


@every_builder
def test_replies_leave_in_the_vlan_of_the_route(
    balancer: Balancer, routes: CopiedRoutes, builder: FrameBuilder
) -> None:
    """The kernel keeps the outer tag outside the frame, so the test only sees that the client's two tags are gone."""
    balancer.public(builder.from_client("S", tags=(Dot1Q(vlan=8), Dot1Q(vlan=7))))
    assert balancer.private(builder.from_node("SA")).packet[12:16] == struct.pack("!HH", 0x8100, 7)
    routes.put(everybody(builder), entry(RouteKind.ROUTER, mac(OTHER_ROUTER), 9))
    balancer.private(builder.from_node("SA")).must_be(
        "returned", mac(OTHER_ROUTER) + bytes(builder.to_client("SA"))[6:]
    )


@every_builder
def test_among_several_routers_a_flow_keeps_its_own_while_that_is_in_use(
    balancer: Balancer, routes: CopiedRoutes, builder: FrameBuilder
) -> None:
    table, in_use = balancer.table("client_routes"), router_key(mac(ROUTER_MAC))
    table.update(in_use, entry(RouteKind.ROUTER))
    balancer.public(builder.from_client("S"))
    for _ in range(2):
        routes.put(everybody(builder), entry(RouteKind.ROUTERS, mac(OTHER_ROUTER)))
        assert answered_to(balancer, builder) == ROUTER_MAC
    table.delete(in_use)
    routes.put(everybody(builder), entry(RouteKind.ROUTERS, mac(OTHER_ROUTER)))
    assert answered_to(balancer, builder) == OTHER_ROUTER


@pytest.mark.parametrize("source", [CLIENT_HOST, "203.0.113.7"], ids=["the client", "its router"])
def test_a_download_continues_when_the_next_hop_changes_its_mac_address(net: Network, source: str) -> None:
    """The client sends nothing after the change, so only the kernel's neighbour table knows the new address.

    The client's machine also plays the router, and the one that takes over its address.
    """
    net.ip(net.client, "address", "add", "203.0.113.7/32", "dev", "lo")
    net.ip(net.balancer, "route", "add", "203.0.113.0/24", "via", CLIENT_HOST)
    with namespace(net.client):
        Path("/proc/sys/net/ipv4/conf/eth0/arp_notify").write_text("1")  # It announces a new MAC address.
    with closing(started(net)) as dataplane, net.connection(source=(source, 0)) as (client_end, node):
        assert send_both_directions(client_end, node, b"abc") == (b"abc", b"abc")
        net.ip(net.client, "link", "set", "eth0", "address", THIRD)
        eventually(lambda: THIRD in net.ip(net.balancer, "neigh", "show", "to", CLIENT_HOST))
        time.sleep(0 if source == CLIENT_HOST else 0.2)
        reachable(dataplane)
        node.sendall(b"late")
        assert client_end.recv(9) == b"late"


def test_each_service_address_follows_its_own_routing_table(net: Network) -> None:
    """The main table, which the lower address uses, leads to a router that does not exist."""
    net.ip(net.client, "address", "add", "203.0.113.7/32", "dev", "lo")
    for command in (
        f"neigh add 100.64.0.1 lladdr {OTHER_ROUTER} dev public",
        "route add 203.0.113.0/24 via 100.64.0.1 dev public onlink",
        f"route add 203.0.113.0/24 via {CLIENT_HOST} table 100",
        f"rule add from {PUBLIC} lookup 100",
    ):
        net.ip(net.balancer, *command.split())
    lower = replace(SETTINGS4.listeners[0], address="1.0.0.1")
    dataplane = started(net, replace(SETTINGS4, listeners=(lower, *SETTINGS4.listeners)))
    with closing(dataplane), net.listen(8080):
        net.connect(80, source=("203.0.113.7", 0)).close()
