"""Test, packet by packet, retries of connections that a member refuses or ignores, and outlier detection."""

import pytest

from gale.core.config.service import read_service
from gale.dataplane.balancing.ejections import Ejections
from gale.dataplane.encoding.links import Hop
from gale.dataplane.listening.services import listeners
from gale.dataplane.settings import ListenerOption
from tests.packet.balancer import MTU, PRIVATE_LINK, SLOTS, Balancer
from tests.packet.cases import every_tcp
from tests.packet.member_selection import eject, open_flows, serve
from tests.packet.oracle.slots import slot
from tests.packet.packets import (
    BUILDER,
    CLIENT,
    NODE_A,
    NODE_B,
    ROUTER_MAC,
    SPORT,
    VIP,
    WEB,
    WEB_ON_NODES,
    FrameBuilder,
    packet_of,
)


def begin_at_a(balancer: Balancer, builder: FrameBuilder = BUILDER) -> None:
    """Open a flow to NODE_A, and then give every other slot to NODE_B."""
    balancer.public(builder.from_client("S")).must_be("opened", builder.to_node("S"))
    own = slot(builder.address(CLIENT), SPORT, builder.address(VIP), WEB, SLOTS)
    balancer.set_owners(1 + (slot_number - own) % 2 for slot_number in range(SLOTS))


@every_tcp
@pytest.mark.parametrize("verified", [False, True])
def test_a_refused_connection_goes_to_another_member(balancer: Balancer, builder: FrameBuilder, verified: bool) -> None:
    begin_at_a(balancer, builder)
    balancer.private(builder.from_node("RA"), verified).must_be(
        "retry_asked", builder.to_client("A", ack=1 + (1 << 30))
    )
    balancer.public(builder.from_client("S")).must_be("opened", builder.to_node("S", node=NODE_B))
    balancer.private(builder.from_node("SA", node=NODE_B)).must_be("returned", builder.to_client("SA"))
    assert open_flows(balancer, builder=builder).keys() == {2}
    assert open_flows(balancer, builder=FrameBuilder(10 - builder.version), first=3000).keys() == {1, 2}
    assert open_flows(balancer, builder=FrameBuilder(builder.version, "udp"), first=4000).keys() == {1, 2}


def test_the_last_members_reset_reaches_the_client(balancer: Balancer) -> None:
    begin_at_a(balancer)
    eject(balancer, 2)
    balancer.private(BUILDER.from_node("RA")).must_be("returned", BUILDER.to_client("RA"))
    assert open_flows(balancer).keys() == {1, 2}


def test_a_client_that_uses_its_port_again_is_retried_too(balancer: Balancer) -> None:
    begin_at_a(balancer)
    balancer.private(BUILDER.from_node("SA"))
    balancer.public(BUILDER.from_client("FA"))
    assert balancer.public(BUILDER.from_client("S", seq=9)).verdict == "forwarded"
    assert balancer.private(BUILDER.from_node("RA", ack=10)).verdict == "retry_asked"


@every_tcp
def test_a_repeated_syn_leaves_a_silent_member_and_ejects_nobody(balancer: Balancer, builder: FrameBuilder) -> None:
    begin_at_a(balancer, builder)
    balancer.idle(1)
    balancer.public(builder.from_client("S")).must_be("opened", builder.to_node("S", node=NODE_B))
    assert balancer.private(builder.from_node("SA")).verdict == "not_a_reply"
    assert [member.node for member in Ejections(balancer.program.maps).read()] == [1], "gale-lb should probe it"
    assert open_flows(balancer, builder=builder).keys() == {1, 2}
    balancer.idle(2)
    balancer.public(builder.from_client("S")).must_be("forwarded", builder.to_node("S", node=NODE_B))


def test_an_answered_flow_stays_with_an_ejected_member(balancer: Balancer) -> None:
    begin_at_a(balancer)
    balancer.private(BUILDER.from_node("SA"))
    eject(balancer, 1)
    balancer.idle(1)
    balancer.public(BUILDER.from_client("S")).must_be("forwarded", BUILDER.to_node("S"))
    balancer.private(BUILDER.from_node("RA")).must_be("returned", BUILDER.to_client("RA"))


@every_tcp
def test_an_unreachable_member_is_left(balancer: Balancer, builder: FrameBuilder) -> None:
    begin_at_a(balancer, builder)
    about = packet_of(builder.to_node("S"))
    too_big, unreachable = ((3, 4), (3, 1)) if builder.version == 4 else ((2, 0), (1, 3))
    assert balancer.private(builder.error_from_node(about, kind=too_big)).verdict == "error_returned"
    assert balancer.private(builder.error_from_node(about, kind=unreachable)).verdict == "retry_awaited"
    balancer.public(builder.from_client("S")).must_be("opened", builder.to_node("S", node=NODE_B))


def test_a_member_without_a_next_hop_gets_no_connection(balancer: Balancer) -> None:
    balancer.set_owners([3] * (SLOTS - 1) + [2])
    assert open_flows(balancer) == {2: 40}


@pytest.mark.parametrize(("flags", "seq", "mac"), [("R", 0, None), ("RA", 7, None), ("RA", 0, ROUTER_MAC)])
def test_resets_that_a_client_can_cause_eject_nobody(balancer: Balancer, flags: str, seq: int, mac: str | None) -> None:
    begin_at_a(balancer)
    reset = BUILDER.from_node(flags, seq=seq)
    reset.src = mac or reset.src
    balancer.private(reset)
    assert open_flows(balancer).keys() == {1, 2}


@pytest.mark.parametrize(("affinity", "verdict"), [(False, "retry_asked"), (True, "returned")])
def test_a_closed_port_of_a_range_ejects_nobody(balancer: Balancer, affinity: bool, verdict: str) -> None:
    serve(balancer, options=ListenerOption.IN_RANGE, affinity=affinity)
    begin_at_a(balancer)
    assert balancer.private(BUILDER.from_node("RA")).verdict == verdict
    assert not Ejections(balancer.program.maps).read()


def test_with_affinity_a_client_leaves_only_an_ejected_member_and_for_one_other(balancer: Balancer) -> None:
    serve(balancer, affinity=True)
    balancer.set_node(3, "10.0.0.77")
    balancer.set_owners(1 + slot_number % 3 for slot_number in range(SLOTS))
    (pinned_to,) = open_flows(balancer)
    balancer.idle(1)
    assert open_flows(balancer) == {pinned_to: 40}
    eject(balancer, pinned_to)
    balancer.idle(1)
    (other,) = open_flows(balancer, 80)
    assert other != pinned_to


def test_the_others_share_by_weight_until_the_member_is_restored(balancer: Balancer) -> None:
    balancer.set_node(3, "10.0.0.77")
    balancer.set_owners([1] * 48 + [2] * 12 + [3] * 4)
    member = eject(balancer, 1)
    assert open_flows(balancer, 800) == pytest.approx({2: 600, 3: 200}, abs=40)
    Ejections(balancer.program.maps).restore(member)
    assert open_flows(balancer, 800, first=3000) == pytest.approx({1: 600, 2: 150, 3: 50}, abs=40)


def test_an_ejection_expires_without_gale_lb(balancer: Balancer) -> None:
    begin_at_a(balancer)
    balancer.private(BUILDER.from_node("RA"))
    assert open_flows(balancer, ejected_s=3.1).keys() == {1, 2}


def test_only_consecutive_ports_are_in_a_range() -> None:
    service = read_service({"name": "ftp", "port": 21, "ports": ["990", "3000-3002"]})
    ranged = [
        listener.port for listener in listeners([service], (VIP,), "lo") if ListenerOption.IN_RANGE in listener.options
    ]
    assert ranged == [3000, 3001, 3002]


def test_another_port_of_the_same_machine_takes_over(balancer: Balancer) -> None:
    hop = Hop(macs=bytes(BUILDER.to_node())[:12], link=PRIVATE_LINK, mtu=MTU, on_link=True)
    balancer.maps.set_node(2, NODE_A, "", hop, hop, 9000)
    begin_at_a(balancer)
    assert balancer.private(BUILDER.from_node("RA")).verdict == "retry_asked"
    balancer.public(BUILDER.from_client("S")).must_be("opened", BUILDER.to_node("S", dport=9000))
    assert balancer.private(BUILDER.from_node("RA", sport=9000)).verdict == "returned"
    assert {member[:2] for member in Ejections(balancer.program.maps).read()} == {(1, WEB_ON_NODES), (2, 9000)}


def test_a_node_falls_silent_when_new_flows_get_nothing_back(balancer: Balancer) -> None:
    ejections = Ejections(balancer.program.maps)
    begin_at_a(balancer)
    balancer.private(BUILDER.from_node("SA"))
    assert [ejections.silent_nodes([1]) for _ in range(3)] == [[], [], []]
    open_flows(balancer)
    assert [ejections.silent_nodes([1]) for _ in range(3)] == [[], [1], []]
