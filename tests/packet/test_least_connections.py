"""Test `balance = "least_connections"`: the choice of a member, and the connection counts behind it."""

from collections import Counter
from collections.abc import Callable

import pytest

from gale.dataplane.counters import ConnectionCounts
from gale.dataplane.settings import ListenerOption
from tests.packet.balancer import Balancer
from tests.packet.member_selection import eject, open_flows, serve
from tests.packet.packets import BUILDERS, FrameBuilder, builder_id


@pytest.fixture(autouse=True)
def four_nodes(balancer: Balancer) -> None:
    serve(balancer, options=ListenerOption.LEAST_CONNECTIONS)
    for number in (3, 4):
        balancer.set_node(number, f"10.0.0.7{number}")


def recount(balancer: Balancer, *owners: int) -> dict[int, int]:
    """Give the slots to these nodes in turn, recount the flows, and return each node's connection count."""
    balancer.set_owners((owners * 64)[:64])
    list(ConnectionCounts(balancer.program).recount({0: balancer.maps.slots.tables["web"].owners}))
    return {key.value: load.open for key, load in balancer.table("connection_counts").entries()}


@pytest.mark.parametrize("builder", BUILDERS, ids=builder_id)
def test_a_new_member_catches_up_in_one_burst(balancer: Balancer, builder: FrameBuilder) -> None:
    recount(balancer, 1, 2, 3)
    before = open_flows(balancer, 300, builder)
    balancer.set_flag("established")
    assert Counter(recount(balancer, 1, 2, 3, 4)) == before
    assert before + open_flows(balancer, 120, builder, 3000) == pytest.approx(dict.fromkeys((1, 2, 3, 4), 105), abs=3)


def test_weights_and_ejections_count(balancer: Balancer) -> None:
    recount(balancer, 1, 1, 2, 3)
    eject(balancer, 3)
    assert open_flows(balancer, 300) == pytest.approx({1: 200, 2: 100}, abs=2)


ENDS: dict[str, Callable[[Balancer], object]] = {
    "closed": lambda balancer: balancer.set_flag("ended"),
    "expired": lambda balancer: balancer.idle(7_500),
    "evicted": lambda balancer: balancer.flows.clear(),
    "another node has the number": lambda balancer: balancer.set_node(1, "10.0.0.99"),
}


@pytest.mark.parametrize("end", ENDS)
def test_counts_follow_the_table(balancer: Balancer, end: str) -> None:
    open_flows(balancer, 30)
    balancer.set_flag("established")
    open_flows(balancer, 5, first=3000)  # These never finish their handshakes.
    balancer.idle(4)
    assert recount(balancer, 1) == {1: 30}
    ENDS[end](balancer)
    assert recount(balancer, 1) == {1: 0}
    assert recount(balancer, 2) == {2: 0}
