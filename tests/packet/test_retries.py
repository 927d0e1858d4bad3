"""Connections that their member does not take, packet by packet."""

import pytest

from gale.core.services.service import read_service
from gale.dataplane.ejections import Ejections
from gale.dataplane.links import Hop
from gale.dataplane.services import listeners
from gale.dataplane.settings import ListenerOption
from tests.packet.balancer import MTU, PRIVATE_LINK, SLOTS, Balancer
from tests.packet.members import mark, serve, spread
from tests.packet.oracle.slots import slot
from tests.packet.packets import (
    CLIENT,
    NODE_A,
    NODE_B,
    NODE_MACS,
    PRIVATE_MAC,
    ROUTER_MAC,
    SOURCE,
    SPORT,
    TALK,
    VIP,
    WEB,
    WEB_ON_NODES,
    Talk,
    packet_of,
    talk_name,
)

both_versions = pytest.mark.parametrize("talk", [Talk(4), Talk(6)], ids=talk_name)


def begin_at_a(balancer: Balancer, talk: Talk = TALK) -> None:
    """NODE_B has half of the other slots."""
    balancer.public(talk.from_client("S")).must_be("opened", talk.to_node("S"))
    own = slot(talk.address(CLIENT), SPORT, talk.address(VIP), WEB, SLOTS)
    balancer.set_owners(1 + (each - own) % 2 for each in range(SLOTS))


@both_versions
@pytest.mark.parametrize("verified", [False, True])
def test_a_refused_connection_goes_to_another_member(balancer: Balancer, talk: Talk, verified: bool) -> None:
    begin_at_a(balancer, talk)
    balancer.private(talk.from_node("RA"), verified).must_be("retry_asked", talk.to_client("A", ack=1 + (1 << 30)))
    balancer.public(talk.from_client("S")).must_be("opened", talk.to_node("S", node=NODE_B))
    balancer.private(talk.from_node("SA", node=NODE_B)).must_be("returned", talk.to_client("SA"))
    assert spread(balancer, talk=talk).keys() == {2}
    assert spread(balancer, talk=Talk(10 - talk.version), first=3000).keys() == {1, 2}
    assert spread(balancer, talk=Talk(talk.version, "udp"), first=4000).keys() == {1, 2}


def test_the_last_members_reset_reaches_the_client(balancer: Balancer) -> None:
    begin_at_a(balancer)
    mark(balancer, 2)
    balancer.private(TALK.from_node("RA")).must_be("returned", TALK.to_client("RA"))
    assert spread(balancer).keys() == {1, 2}


def test_a_client_that_uses_its_port_again_is_retried_too(balancer: Balancer) -> None:
    begin_at_a(balancer)
    balancer.private(TALK.from_node("SA"))
    balancer.public(TALK.from_client("FA"))
    assert balancer.public(TALK.from_client("S", seq=9)).verdict == "forwarded"
    assert balancer.private(TALK.from_node("RA", ack=10)).verdict == "retry_asked"


@both_versions
def test_a_repeated_syn_leaves_a_silent_member_and_marks_nobody(balancer: Balancer, talk: Talk) -> None:
    begin_at_a(balancer, talk)
    balancer.quiet(1)
    balancer.public(talk.from_client("S")).must_be("opened", talk.to_node("S", node=NODE_B))
    assert balancer.private(talk.from_node("SA")).verdict == "not_a_reply"
    assert [each.node for each in Ejections(balancer.program.maps).read()] == [1], "gale-lb is to probe it"
    assert spread(balancer, talk=talk).keys() == {1, 2}
    balancer.quiet(2)
    balancer.public(talk.from_client("S")).must_be("forwarded", talk.to_node("S", node=NODE_B))


def test_an_answered_flow_stays_with_a_marked_member(balancer: Balancer) -> None:
    begin_at_a(balancer)
    balancer.private(TALK.from_node("SA"))
    mark(balancer, 1)
    balancer.quiet(1)
    balancer.public(TALK.from_client("S")).must_be("forwarded", TALK.to_node("S"))
    balancer.private(TALK.from_node("RA")).must_be("returned", TALK.to_client("RA"))


@both_versions
def test_an_unreachable_member_is_left(balancer: Balancer, talk: Talk) -> None:
    begin_at_a(balancer, talk)
    about = (NODE_MACS[NODE_A], PRIVATE_MAC), (NODE_A, SOURCE), packet_of(talk.to_node("S"))
    too_big, unreachable = ((3, 4), (3, 1)) if talk.version == 4 else ((2, 0), (1, 3))
    assert balancer.private(talk.error(*about, too_big)).verdict == "error_returned"
    assert balancer.private(talk.error(*about, unreachable)).verdict == "retry_awaited"
    balancer.public(talk.from_client("S")).must_be("opened", talk.to_node("S", node=NODE_B))


def test_a_member_without_a_next_hop_gets_no_connection(balancer: Balancer) -> None:
    balancer.set_owners([3] * (SLOTS - 1) + [2])
    assert spread(balancer) == {2: 40}


@pytest.mark.parametrize(("flags", "seq", "mac"), [("R", 0, None), ("RA", 7, None), ("RA", 0, ROUTER_MAC)])
def test_resets_that_a_client_can_cause_mark_nobody(balancer: Balancer, flags: str, seq: int, mac: str | None) -> None:
    begin_at_a(balancer)
    reset = TALK.from_node(flags, seq=seq)
    reset.src = mac or reset.src
    balancer.private(reset)
    assert spread(balancer).keys() == {1, 2}


@pytest.mark.parametrize(("affinity", "verdict"), [(False, "retry_asked"), (True, "returned")])
def test_a_closed_port_of_a_range_marks_nobody(balancer: Balancer, affinity: bool, verdict: str) -> None:
    serve(balancer, options=ListenerOption.IN_RANGE, affinity=affinity)
    begin_at_a(balancer)
    assert balancer.private(TALK.from_node("RA")).verdict == verdict
    assert not Ejections(balancer.program.maps).read()


def test_with_affinity_a_client_leaves_only_a_marked_member_and_for_one_other(balancer: Balancer) -> None:
    serve(balancer, affinity=True)
    balancer.set_node(3, "10.0.0.77")
    balancer.set_owners(1 + each % 3 for each in range(SLOTS))
    (home,) = spread(balancer)
    balancer.quiet(1)
    assert spread(balancer) == {home: 40}
    mark(balancer, home)
    balancer.quiet(1)
    (other,) = spread(balancer, 80)
    assert other != home


def test_the_others_share_by_weight_until_the_mark_is_lifted(balancer: Balancer) -> None:
    balancer.set_node(3, "10.0.0.77")
    balancer.set_owners([1] * 48 + [2] * 12 + [3] * 4)
    member = mark(balancer, 1)
    assert spread(balancer, 800) == pytest.approx({2: 600, 3: 200}, abs=40)
    Ejections(balancer.program.maps).restore(member)
    assert spread(balancer, 800, first=3000) == pytest.approx({1: 600, 2: 150, 3: 50}, abs=40)


def test_a_mark_expires_without_gale_lb(balancer: Balancer) -> None:
    begin_at_a(balancer)
    balancer.private(TALK.from_node("RA"))
    assert spread(balancer, marked_s=3.1).keys() == {1, 2}


def test_only_ports_with_a_neighbour_are_in_a_range() -> None:
    service = read_service({"name": "ftp", "port": 21, "ports": ["990", "3000-3002"]})
    ranged = [each.port for each in listeners([service], (VIP,), "lo") if ListenerOption.IN_RANGE in each.options]
    assert ranged == [3000, 3001, 3002]


def test_another_port_of_the_same_machine_takes_over(balancer: Balancer) -> None:
    macs = bytes.fromhex((NODE_MACS[NODE_A] + PRIVATE_MAC).replace(":", ""))
    hop = Hop(macs=macs, link=PRIVATE_LINK, mtu=MTU, on_link=True)
    balancer.maps.set_node(2, NODE_A, "", hop, hop, 9000)
    begin_at_a(balancer)
    assert balancer.private(TALK.from_node("RA")).verdict == "retry_asked"
    balancer.public(TALK.from_client("S")).must_be("opened", TALK.to_node("S", dport=9000))
    assert balancer.private(TALK.from_node("RA", sport=9000)).verdict == "returned"
    assert {each[:2] for each in Ejections(balancer.program.maps).read()} == {(1, WEB_ON_NODES), (2, 9000)}


def test_a_node_falls_silent_when_new_flows_get_nothing_back(balancer: Balancer) -> None:
    marks = Ejections(balancer.program.maps)
    begin_at_a(balancer)
    balancer.private(TALK.from_node("SA"))
    assert [marks.silent_nodes([1]) for _ in range(3)] == [[], [], []]
    spread(balancer)
    assert [marks.silent_nodes([1]) for _ in range(3)] == [[], [1], []]
