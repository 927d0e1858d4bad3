"""Test the next hops of nodes while neighbours, routes and interfaces change in real namespaces."""

from collections.abc import Iterator

import pytest

from gale.core.steps import at_once
from gale.dataplane.next_hops.resolver import NextHop, Resolver
from gale.dataplane.next_hops.tracker import NextHopTracker
from gale.linux.netlink.events import BUFFER, Monitor
from gale.runtime.runner import run_slice
from tests.packet.network import NODE, NODE6, PRIVATE, PRIVATE6, Network, eventually, run

MANY = 5_000
MAC = "02:00:00:00:00:99"
PACKED_MAC = bytes.fromhex(MAC.replace(":", ""))

pytestmark = pytest.mark.thorough("many networks")


class Node:
    """A Node tracks node number 1, and records the next hops last written for it.

    `buffer` is the size of the receive buffer for netlink events.
    """

    def __init__(self, buffer: int = BUFFER) -> None:
        self.written: dict[int, tuple[NextHop, NextHop]] = {}
        self.tracker = NextHopTracker(self._write, Monitor(buffer), Resolver(None, "private", (PRIVATE, PRIVATE6)))
        self.tracker.put(1, NODE, NODE6)

    def _write(self, number: int, _: str, __: str, hop: NextHop, hop6: NextHop) -> None:
        self.written[number] = hop, hop6

    @property
    def hop(self) -> NextHop:
        """Process the kernel's pending events, and return the IPv4 next hop."""
        self.tracker.read_events()
        at_once(self.tracker.resolve_stale())
        return self.written[1][0]

    @property
    def hop6(self) -> NextHop:
        assert self.hop
        return self.written[1][1]

    def hop_to(self, address: str) -> NextHop:
        return self.hop if address == NODE else self.hop6


@pytest.fixture
def node(net: Network) -> Iterator[Node]:
    """Provide a node that is reachable over both IP versions."""
    node = Node()
    eventually(lambda: node.hop.is_reachable and node.hop6.is_reachable)
    yield node
    node.tracker.close()


def test_both_ip_versions_are_resolved_without_other_traffic(net: Network, node: Node) -> None:
    for hop in (node.hop, node.hop6):
        assert hop.mac.hex(":") == net.mac(net.node)
        assert hop.interface_mac.hex(":") == net.mac(net.balancer, "private")
        assert (hop.interface, hop.vlan, hop.mtu, hop.on_link) == ("private", 0, 1500, True)
    assert not node.tracker.unreachable


@pytest.mark.parametrize("address", [NODE, NODE6])
def test_a_neighbour_with_another_mac(net: Network, node: Node, address: str) -> None:
    net.ip(net.balancer, "neigh", "replace", address, "lladdr", MAC, "dev", "private", "nud", "reachable")
    eventually(lambda: node.hop_to(address).mac == PACKED_MAC)


def test_a_node_with_a_new_mac_is_noticed_when_it_speaks(net: Network, node: Node) -> None:
    """Its other address is resolved again too, because the kernel would trust that entry for most of a minute."""
    net.ip(net.node, "link", "set", "eth0", "address", MAC)
    with net.datagrams(net.node, NODE) as speaking:
        speaking.sendto(b"hello", (PRIVATE, 9))
    eventually(lambda: node.hop.mac == node.hop6.mac == PACKED_MAC)


def test_rules_for_the_source_address_count(net: Network, node: Node) -> None:
    sides = (("-4", "10.0.0.0/24", PRIVATE), ("-6", "fd00::/64", PRIVATE6))
    for version, nodes, _ in sides:
        net.ip(net.balancer, version, "route", "add", "default", "dev", "public")
        net.ip(net.balancer, version, "route", "add", nodes, "dev", "private", "table", "100")
        net.ip(net.balancer, version, "route", "del", nodes)
    eventually(lambda: node.hop.interface == node.hop6.interface == "public")
    for version, _, source in sides:
        net.ip(net.balancer, version, "rule", "add", "from", source, "lookup", "100")
    eventually(lambda: node.hop.interface == node.hop6.interface == "private")


def test_a_lost_source_address_leaves_the_route(net: Network, node: Node) -> None:
    net.ip(net.balancer, "address", "add", "10.0.0.2/16", "dev", "private")
    net.ip(net.balancer, "address", "del", f"{PRIVATE}/24", "dev", "private")
    assert node.hop.is_reachable


def test_a_permanent_neighbour_entry_stays(net: Network, node: Node) -> None:
    permanent = ("lladdr", node.hop6.mac.hex(":") if node.hop6.mac else "", "dev", "private", "nud", "permanent")
    net.ip(net.balancer, "neigh", "replace", NODE6, *permanent)
    net.ip(net.balancer, "neigh", "replace", NODE, "lladdr", MAC, "dev", "private", "nud", "reachable")
    eventually(lambda: node.hop.mac == PACKED_MAC)
    assert "PERMANENT" in net.ip(net.balancer, "neigh", "show", NODE6)


def test_a_neighbour_that_the_kernel_forgets_stays_in_use_and_is_resolved_again(net: Network, node: Node) -> None:
    before = node.hop, node.hop6
    for version in ("-4", "-6"):
        net.ip(net.balancer, version, "neigh", "flush", "dev", "private")
    assert (node.hop, node.hop6) == before
    node.tracker.sweep()
    assert (node.hop, node.hop6) == before
    eventually(lambda: "lladdr" in net.ip(net.balancer, "neigh", "show", NODE))
    eventually(lambda: "lladdr" in net.ip(net.balancer, "neigh", "show", NODE6))


@pytest.mark.parametrize(("version", "address", "bits"), [("-4", NODE, 32), ("-6", NODE6, 128)])
def test_a_route_that_moves_to_another_interface(
    net: Network, node: Node, version: str, address: str, bits: int
) -> None:
    net.add_link("private2", ("10.0.2.1", "fd00:2::1"), net.node, "eth1", ("10.0.2.11", "fd00:2::11"))
    router = "10.0.2.11" if address == NODE else "fd00:2::11"
    net.ip(net.balancer, version, "route", "add", f"{address}/{bits}", "via", router, "dev", "private2", "mtu", "1400")
    eventually(lambda: node.hop_to(address).interface == "private2")
    hop = node.hop_to(address)
    eventually(lambda: node.hop_to(address).is_reachable)
    assert (hop.on_link, hop.mtu) == (False, 1400)
    net.ip(net.balancer, version, "route", "del", f"{address}/{bits}")
    eventually(lambda: node.hop_to(address).interface == "private")


def test_a_node_of_ipv4_behind_a_router_of_ipv6(net: Network, node: Node) -> None:
    net.ip(net.balancer, "route", "add", f"{NODE}/32", "via", "inet6", NODE6, "dev", "private")
    eventually(lambda: not node.hop.on_link)
    assert node.hop.is_reachable
    assert len(node.hop.neighbour[1]) == 16


def test_an_interface_that_goes_down_and_comes_back(net: Network, node: Node) -> None:
    net.ip(net.node, "link", "set", "eth0", "down")
    eventually(lambda: node.hop.error == node.hop6.error == "private is down")
    assert list(node.tracker.unreachable) == [1]
    net.ip(net.node, "link", "set", "eth0", "up")
    eventually(lambda: node.hop.is_reachable)


def test_a_missing_next_hop_has_a_reason(net: Network, node: Node) -> None:
    net.ip(net.balancer, "route", "add", "blackhole", f"{NODE}/32")
    eventually(lambda: node.hop.error == "there is no route")
    net.ip(net.balancer, "address", "add", f"{NODE6}/128", "dev", "lo", "nodad")
    eventually(lambda: str(node.hop6) == "on this machine")


def test_an_interface_that_takes_no_frames_from_xdp(net: Network, node: Node) -> None:
    """Such an interface would drop the frames silently, so they go through TC.

    The kernel sends no event when that changes, so the periodic sweep has to notice it.
    """
    net.offload(net.node, "gro", "off")
    node.tracker.set_native(True)
    eventually(lambda: node.hop.handover.startswith("private takes no frames from XDP"))
    assert node.hop.is_reachable
    net.offload(net.node, "gro", "on")
    node.tracker.sweep()
    eventually(lambda: not node.hop.handover)
    net.offload(net.node, "gro", "off")
    node.tracker.set_native(False)
    eventually(lambda: not node.hop.handover)


def test_changes_of_the_interface_are_followed_and_reported_once(net: Network, node: Node) -> None:
    node.tracker.changes()
    net.ip(net.balancer, "link", "set", "private", "mtu", "1300")
    eventually(lambda: node.hop.mtu == node.hop6.mtu == 1300)
    changes = node.tracker.changes()
    assert {change.address for change in changes} == {NODE, NODE6}
    assert "MTU 1300 (before: directly at " in str(changes[0])
    assert node.tracker.changes() == ()
    net.ip(net.balancer, "link", "set", "private", "address", MAC)
    eventually(lambda: node.hop.interface_mac == PACKED_MAC)


def test_a_burst_that_the_socket_cannot_hold(net: Network, node: Node) -> None:
    """The tracker makes up for the lost events by resolving everything again."""
    node.tracker.close()
    node = Node(buffer=4096)
    routes = "".join(f"route add 10.{n >> 8}.{n & 255}.0/24 dev lo\n" for n in range(256, 1024))
    run("ip", "-batch", "-", text=routes + f"route add blackhole {NODE}/32\n")
    eventually(lambda: node.hop.error == "there is no route")


def test_thousands_of_nodes_behind_one_neighbour(net: Network) -> None:
    """Updating all of them takes many time slices, between which other tasks can run."""
    macs = dict[int, bytes | None]()
    tracker = NextHopTracker(lambda number, _, __, hop, ___: macs.update({number: hop.mac}))
    net.ip(net.balancer, "route", "add", "10.1.0.0/16", "via", NODE)
    for number in range(1, MANY + 1):
        tracker.put(number, f"10.1.{number >> 8}.{number & 255}", "")
    net.ip(net.balancer, "neigh", "replace", NODE, "lladdr", MAC, "dev", "private", "nud", "reachable")
    tracker.read_events()
    slices, steps = 1, tracker.resolve_stale()
    while not run_slice(steps).finished:
        slices += 1
    assert slices > 1
    assert set(macs.values()) == {PACKED_MAC}
    assert len(macs) == len(tracker.changes()) == MANY
    tracker.close()
