"""Test l4 services whose IPv4 and IPv6 clients have different members."""

import pytest

from gale.core.balancing.round_robin import round_of
from gale.core.forwarding.slots import SlotTable, pack_weights, rebalance
from gale.core.forwarding.view import ipv6_table
from gale.dataplane.counters import ConnectionCounts
from gale.dataplane.encoding.links import NO_HOP, Hop
from gale.dataplane.settings import IPV6_TABLES, ListenerOption
from tests.packet.balancer import MTU, PRIVATE_LINK, SLOTS, Balancer
from tests.packet.member_selection import open_flows, serve
from tests.packet.packets import FrameBuilder

IPV4, IPV6, WEB6 = FrameBuilder(version=4), FrameBuilder(version=6), ipv6_table("web")


def start(balancer: Balancer, options: ListenerOption = ListenerOption.NONE) -> dict[int, bytes]:
    """Give the service node 1 with only IPv4, node 2 with both versions, and nodes 3 and 4 with only IPv6."""
    serve(balancer, options=options)
    balancer.set_node(1, "10.0.0.71", "")
    for number in (3, 4):
        address = f"fd00::{number}"
        balancer.maps.set_node(number, address, address, NO_HOP, Hop(bytes(12), PRIVATE_LINK, 0, MTU, True))
    tables = {}
    for index, name, weights in ((IPV6_TABLES, WEB6, {2: 1, 3: 1, 4: 2}), (0, "web", {1: 1, 2: 1})):
        tables[index] = owners = rebalance(SlotTable.empty(SLOTS), weights).owners
        balancer.maps.slots.assign(name, owners, round_of(owners, pack_weights(weights)))
    return tables


def test_each_version_has_its_own_table_until_that_is_cleared(balancer: Balancer) -> None:
    start(balancer)
    assert balancer.table("active").max_entries == 2 * IPV6_TABLES
    for builder, first, members in ((IPV4, 2000, {1, 2}), (IPV6, 3000, {2, 3, 4})):
        flows = open_flows(balancer, 100, builder, first)
        assert (flows.keys(), flows.total()) == (members, 100)
    balancer.set_owners([2] * SLOTS)
    assert open_flows(balancer, 100, IPV6, 4000).keys() == {2, 3, 4}
    balancer.maps.slots.clear(WEB6)
    assert open_flows(balancer, 20, IPV6, 5000) == {2: 20}


def test_a_packet_of_the_wrong_version_never_goes_to_a_stand_in(balancer: Balancer) -> None:
    start(balancer)
    balancer.set_owners([3] * SLOTS)
    assert balancer.public(IPV4.from_client("S")).verdict == "no_neighbour"


def test_each_version_takes_its_own_turns(balancer: Balancer) -> None:
    start(balancer, ListenerOption.ROUND_ROBIN)
    members = [open_flows(balancer, 1, (IPV4, IPV6)[port % 2], port).popitem()[0] for port in range(2000, 2016)]
    assert (sorted(members[::2]), sorted(members[1::2])) == ([1] * 4 + [2] * 4, [2, 2, 3, 3, 4, 4, 4, 4])


def test_least_connections_weighs_the_members_of_both_tables_alike(balancer: Balancer) -> None:
    list(ConnectionCounts(balancer.program).recount(start(balancer, ListenerOption.LEAST_CONNECTIONS)))
    assert open_flows(balancer, 100, IPV4) == pytest.approx({1: 50, 2: 50}, abs=2)
    assert open_flows(balancer, 190, IPV6, 3000) == pytest.approx({2: 10, 3: 60, 4: 120}, abs=3)
