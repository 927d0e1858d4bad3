"""Test `balance = "round_robin"`: which member gets each new flow, and which packets use up a turn."""

import os
import struct
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_address

import pytest

from gale.core.balancing.round_robin import round_of
from gale.core.forwarding.slots import SlotTable, pack_weights, rebalance
from gale.dataplane.inspection.explain import explainers
from gale.dataplane.settings import ListenerOption
from gale.linux.bpf.test_run import run_program
from tests.packet.balancer import SLOTS, Balancer
from tests.packet.member_selection import eject, open_flows, serve
from tests.packet.packets import BUILDER, BUILDERS, NODE_A, NODE_B, FrameBuilder, builder_id


@pytest.fixture(autouse=True)
def four_nodes(balancer: Balancer) -> None:
    serve(balancer, options=ListenerOption.ROUND_ROBIN)
    for number in (3, 4):
        balancer.set_node(number, f"10.0.0.7{number}")


def weigh(balancer: Balancer, weights: dict[int, int]) -> None:
    """Give the service these members, as gale-lb does."""
    owners = rebalance(SlotTable.empty(SLOTS), weights).owners
    balancer.maps.slots.assign("web", owners, round_of(owners, pack_weights(weights)))


def turns_taken(balancer: Balancer) -> int:
    return balancer.table("globals").field("turns").cast("Q")[0]


def nodes_of_flows(balancer: Balancer) -> list[int]:
    return [entry.node for entry in sorted(balancer.flows.entries(), key=lambda entry: entry.client_port)]


@pytest.mark.parametrize("builder", BUILDERS, ids=builder_id)
@pytest.mark.parametrize("weights", [{1: 1, 2: 1, 3: 1}, {1: 300, 2: 200, 4: 100}], ids=["equal", "weighted"])
def test_every_pool_of_six_follows_the_weights(
    balancer: Balancer, builder: FrameBuilder, weights: dict[int, int]
) -> None:
    weigh(balancer, weights)
    open_flows(balancer, 60, builder)
    nodes, total = nodes_of_flows(balancer), sum(weights.values())
    for first in range(55):
        assert Counter(nodes[first : first + 6]) == {number: 6 * weight // total for number, weight in weights.items()}


def test_udp_flows_take_turns_and_keep_their_members(balancer: Balancer) -> None:
    weigh(balancer, {1: 1, 2: 1, 3: 1})
    for port in (*range(2000, 2006), 2001, 2000):
        balancer.public(FrameBuilder(protocol="udp").from_client(sport=port))
    assert (nodes_of_flows(balancer), turns_taken(balancer)) == ([1, 2, 3, 1, 2, 3], 6)


def test_all_processors_share_the_turns(balancer: Balancer) -> None:
    """Each thread runs its SYNs on a processor of its own, as far as there are enough. No turn may be given twice."""
    weigh(balancer, {1: 1, 2: 1, 3: 1})
    processors, frame = sorted(os.sched_getaffinity(0)), bytes(BUILDER.from_client("S"))

    def open_on_processor(thread: int) -> None:
        os.sched_setaffinity(0, {processors[thread % len(processors)]})
        for port in range(2000 + thread, 2600, 3):
            run_program(balancer.program.public_fd, frame[:34] + port.to_bytes(2) + frame[36:])

    with ThreadPoolExecutor(3) as threads:
        list(threads.map(open_on_processor, range(3)))
    assert turns_taken(balancer) == 600
    # Two processors may race for an entry of the flow table. The loser's SYN is dropped after it has taken its turn.
    assert all(195 <= count <= 200 for count in Counter(nodes_of_flows(balancer)).values())


def test_a_repeated_syn_keeps_its_member_and_takes_no_turn(balancer: Balancer) -> None:
    weigh(balancer, {1: 1, 2: 1})
    assert balancer.public(BUILDER.from_client("S")).verdict == "opened"
    balancer.set_flag("answered")
    balancer.idle(2)
    balancer.public(BUILDER.from_client("S")).must_be("forwarded", BUILDER.to_node("S"))
    assert (nodes_of_flows(balancer), turns_taken(balancer)) == ([1], 1)


def test_a_refused_connection_is_retried_on_the_next_member(balancer: Balancer) -> None:
    weigh(balancer, {1: 5, 2: 1})
    assert ip_address(balancer.public(BUILDER.from_client("S")).packet[30:34]) == ip_address(NODE_A)
    assert balancer.private(BUILDER.from_node("RA", seq=0)).verdict == "retry_asked"
    assert turns_taken(balancer) == 1
    assert ip_address(balancer.public(BUILDER.from_client("S")).packet[30:34]) == ip_address(NODE_B)


def test_the_others_share_the_turns_of_an_ejected_member_evenly(balancer: Balancer) -> None:
    weigh(balancer, {1: 1, 2: 1, 3: 1, 4: 1})
    eject(balancer, 2)
    for first in range(2000, 2012):
        open_flows(balancer, 1, first=first)
    assert nodes_of_flows(balancer) == [1, 3, 4] * 4


def test_a_flow_finds_a_member_behind_a_long_run_of_lost_turns(balancer: Balancer) -> None:
    weigh(balancer, {1: 40, 2: 1})
    eject(balancer, 1)
    assert open_flows(balancer, 20) == {2: 20}


def test_the_round_changes_with_the_slots(balancer: Balancer) -> None:
    """A table without a round must not find that of an earlier table whose pages it reuses."""
    for _ in range(40):
        weigh(balancer, {1: 1, 2: 1, 3: 1})
    weigh(balancer, {3: 1, 4: 1})
    assert open_flows(balancer, 4) == {3: 2, 4: 2}
    balancer.set_slots(NODE_B)
    assert open_flows(balancer, 4, first=3000) == {2: 4}
    weigh(balancer, {})
    assert balancer.public(BUILDER.from_client("S")).verdict == "no_node"


def test_a_damaged_round_is_repaired(balancer: Balancer) -> None:
    weigh(balancer, {1: 1, 2: 1})
    assert not balancer.maps.slots.repair()
    balancer.table("rounds").update(balancer.table("active")[0].value >> 16, struct.pack("=IH510x", 1, 4))
    assert balancer.maps.slots.repair() == ["service web: the order of round_robin differs from the one written"]
    assert open_flows(balancer, 4) == {1: 2, 2: 2}


@pytest.mark.thorough("loads the explaining programs")
def test_an_explanation_names_the_next_member_and_takes_no_turn(balancer: Balancer) -> None:
    weigh(balancer, {1: 1, 2: 1, 3: 1})
    program = explainers(balancer.program)
    eject(balancer, 2)
    for first, expected in enumerate((1, 3, 1, 3), 2000):
        for _ in range(2):
            open_flows(balancer, 0)  # This renews the ejection.
            run_program(program.fds["gale_explain_public"], bytes(BUILDER.from_client("S")))
            assert program.maps["explanation"][0].node == expected
        assert open_flows(balancer, 1, first=first) == {expected: 1}
