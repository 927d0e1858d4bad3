"""Tests how reports and announcements change the replicated state, one scenario at a time."""

from dataclasses import replace

import pytest

from gale.core.config.shared_config import HealthPolicy, Service, SharedConfig
from gale.core.health.node_health import screen_report
from gale.core.state.cluster_state import MAX_NODES, ClusterState, Node, NodeInfo, Phase
from gale.core.state.commands import (
    Drain,
    Goodbye,
    LiftBans,
    Missed,
    NotServing,
    Passed,
    SetAlive,
)
from gale.core.state.outcome import Rejected
from tests.unit.states import (
    DB,
    SHARED,
    WEB,
    A,
    B,
    C,
    announce,
    applied,
    cluster,
    node,
    owners,
    refusal,
    rejection,
    rise,
    routing,
    seen,
)
from tests.unit.strategies import put

SPARE = NodeInfo("spare", "10.1.0.99")  # A service's last member is not banned.


def fall(state: ClusterState, time_ms: int = 0) -> ClusterState:
    return applied(state, *(seen(lb, Missed("web"), time_ms=time_ms) for lb in (A, B)))


def test_a_node_routes_once_a_majority_has_three_checks_in_a_row() -> None:
    state = applied(cluster(), *(seen(A, Passed(WEB, count)) for count in (1, 2, 3)))
    assert node(state).phase is Phase.JOINING
    state = applied(state, seen(B, Passed(WEB, 2)))
    assert node(state).phase is Phase.JOINING
    assert owners(state) == set()
    state = applied(state, seen(B, Passed(WEB, 3)))
    assert node(state).phase is Phase.ROUTING
    assert owners(state) == {node(state).number}


def test_one_load_balancer_with_a_broken_link_removes_nothing_and_two_do() -> None:
    state = applied(routing(WEB), seen(C, Missed("web")))
    assert node(state).phase is Phase.ROUTING
    state = applied(state, seen(B, Missed("web")))
    assert node(state).phase is Phase.FAILED
    assert node(state).fails == 1
    assert owners(state) == set()


def test_a_dead_load_balancer_has_no_vote() -> None:
    state = applied(routing(WEB), seen(C, Missed("web")), SetAlive(0, C, False), seen(B, Missed("web")))
    assert node(state).phase is Phase.FAILED  # One of the two live load balancers has missed it.
    state = applied(routing(WEB), SetAlive(0, C, False), seen(C, Missed("web")))
    assert node(state).phase is Phase.ROUTING


def test_a_node_that_falls_too_often_is_banned_under_any_name_until_the_ban_ends() -> None:
    state = fall(rise(fall(routing(WEB, SPARE))), time_ms=7_000)
    assert node(state).phase is Phase.BANNED
    assert node(state).banned_until_ms == 67_000
    assert refusal(state, WEB) == "the node is banned"
    assert "banned as node web" in refusal(state, replace(WEB, id="innocent"))
    assert node(put(state, seen(A, Goodbye("web")))[0]).phase is Phase.BANNED
    assert rejection(put(state, LiftBans(66_999))[1])
    state = applied(state, LiftBans(67_000))
    assert (node(state).phase, node(state).fails, dict(node(state).checks)) == (Phase.JOINING, 0, {})
    assert node(rise(state)).phase is Phase.ROUTING


def test_goodbye_and_not_serving_take_a_node_out_at_once_and_only_the_second_counts() -> None:
    left = applied(routing(WEB), seen(A, Goodbye("web")))
    assert (node(left).phase, node(left).fails) == (Phase.LEFT, 0)
    broken = applied(routing(WEB), seen(A, NotServing("web")))
    assert (node(broken).phase, node(broken).fails) == (Phase.FAILED, 1)
    assert owners(left) == owners(broken) == set()


def test_a_drain_outlives_a_failure() -> None:
    state = applied(routing(WEB, DB), Drain(0, "web", True))
    assert node(state).phase is Phase.DRAINING
    assert owners(state) == {node(state, DB).number}
    assert node(state).number in state.view().nodes
    state = rise(fall(state))
    assert (node(state).phase, node(state).fails) == (Phase.DRAINING, 0)
    assert node(applied(state, Drain(0, "web", False))).phase is Phase.ROUTING


def test_a_name_has_one_address_and_an_address_one_name() -> None:
    state = routing(WEB)
    assert "name is taken" in refusal(state, replace(WEB, address="10.1.0.9"))
    assert "is taken by" in refusal(state, replace(WEB, id="x"))


def test_a_node_may_come_back_with_another_address_once_it_is_gone() -> None:
    state = applied(routing(WEB), seen(A, Goodbye("web")), seen(A, Passed(replace(WEB, address="10.1.0.9"), 1)))
    assert (node(state).info.address, node(state).phase) == ("10.1.0.9", Phase.JOINING)


def test_with_enforcement_a_load_balancer_that_differs_is_ignored_with_a_reason() -> None:
    other = SharedConfig(HealthPolicy(4), SHARED.services)
    state = applied(ClusterState(), announce(A, leads=True, enforces=True), announce(B), announce(C, other))
    assert state.voters() == {A, B}
    _, outcome = put(state, seen(C, Passed(WEB, 1)))
    assert "after_fails is -1 in its file and 2 in the cluster (gale-ctl config diff shows 1 more)" in rejection(
        outcome
    )


def test_without_enforcement_a_difference_is_only_shown() -> None:
    other = SharedConfig(HealthPolicy(4), SHARED.services)
    state = applied(ClusterState(), announce(A, leads=True), announce(B, other))
    assert state.voters() == {A, B}
    assert "black_list_after_fails" in state.differs(B)


def test_nodes_are_evaluated_again_when_the_voters_change() -> None:
    other = SharedConfig(HealthPolicy(4), SHARED.services)
    state = applied(ClusterState(), announce(A, leads=True), announce(B, other), announce(C, other))
    state = applied(state, *(seen(A, Passed(WEB, count)) for count in (1, 2, 3)))
    assert node(state).phase is Phase.JOINING
    state = applied(state, announce(A, leads=True, enforces=True))
    assert state.voters() == {A}
    assert node(state).phase is Phase.ROUTING


def test_a_node_whose_services_do_not_exist_is_refused_with_a_reason() -> None:
    assert (
        refusal(cluster(), replace(WEB, services=("postoffice",)))
        == "none of its services postoffice exists: there are default"
    )


def test_reports_before_an_announcement_are_rejected() -> None:
    _, outcome = put(ClusterState(), seen(A, Passed(WEB, 1)))
    assert isinstance(outcome, Rejected)


def test_screening_keeps_refused_observations_out_of_the_log() -> None:
    state = routing(WEB)
    identity_conflict = Passed(replace(WEB, address="10.1.0.9"), 1)
    report, refusals = screen_report(state, seen(A, identity_conflict, Missed("web")))
    assert report.observations == (Missed("web"),)
    assert [refusal.node for refusal in refusals] == ["web"]


@pytest.mark.thorough("its input is large")
def test_when_all_numbers_are_taken_the_node_gone_longest_is_forgotten() -> None:
    def crowd(first: int, phase: Phase) -> dict[str, Node]:
        infos = (NodeInfo(f"n{i}", f"10.{i // 65536}.{i // 256 % 256}.{i % 256}") for i in range(first, MAX_NODES + 1))
        return {info.id: Node(info, number, phase, since_ms=number) for number, info in enumerate(infos, first)}

    full = replace(cluster(), nodes=crowd(1, Phase.LEFT))
    state = applied(full, seen(A, Passed(WEB, 1)))
    assert len(state.nodes) == MAX_NODES
    assert "n1" not in state.nodes
    assert node(state).number == 1
    assert "the node table is full" in refusal(replace(full, nodes=crowd(1, Phase.BANNED)), WEB)


def test_a_node_without_an_ipv6_address_has_no_share_of_a_service_that_needs_one() -> None:
    services = (
        Service("default", 8080, 80),
        Service("both", 443, 443, ("10.0.0.1", "2001:db8::1")),
        Service("bridged", 80, 80, ("2001:db8::1",), mode="l2"),
        Service("tunnelled", 81, 81, ("2001:db8::1",), mode="l3", tunnel="ipv6"),
    )
    shared = SharedConfig(HealthPolicy(3, 5_000, 2, 60_000), services)
    six = replace(DB, address6="fd00::2")
    state = applied(ClusterState(), announce(A, shared, leads=True), announce(B, shared), announce(C, shared))
    state = rise(rise(state, WEB), six)
    both = {node(state).number, node(state, DB).number}
    assert {name: state.view().owners(name) for name in state.tables} == {
        "default": both,
        "both": {node(state, DB).number},
        "bridged": both,
        "tunnelled": both,
    }
    assert six.why_not_in_all_services(services) == ""
    no_ipv6 = "it has no IPv6 address, which both needs: it gets no IPv6 clients there"
    assert WEB.why_not_in_all_services(services) == no_ipv6
    assert replace(WEB, services=("default",)).why_not_in_all_services(services) == ""
    misspelt = replace(six, services=("default", "vidoe", "bth")).why_not_in_all_services(services)
    assert misspelt == f"no service is called vidoe, bth: there are {', '.join(service.name for service in services)}"
    assert replace(WEB, services=("both", "vidoe")).why_not_in_all_services(services).count("; ") == 1
    assert replace(WEB, services=("vidoe",)).why_not_in_all_services(()) == ""  # No services are known yet.
    moved = applied(state, seen(A, Passed(replace(WEB, address6="fd00::1"), 3)))
    assert moved.view().owners("both") == both
    assert moved.view().nodes[node(state).number] == ("10.1.0.1", "fd00::1", 0)
    assert moved.generation == state.generation + 1


def test_an_ipv6_address_has_one_name_too() -> None:
    first = replace(WEB, address6="fd00::1")
    state = routing(first, SPARE)
    thief = replace(DB, address6="fd00::1")
    assert refusal(state, thief) == "its address fd00::1 is taken by node web"
    banned = fall(rise(fall(state), first))
    assert node(banned).phase is Phase.BANNED
    assert refusal(banned, thief) == "its address fd00::1 is banned as node web"
    changed = applied(state, seen(A, Passed(replace(WEB, address6="fd00::7"), 3)), seen(A, Passed(thief, 1)))
    assert changed.nodes["db"].info.address6 == "fd00::1"
    wanted = {"10.1.0.1": "web", "fd00::7": "web", "10.1.0.2": "db", "fd00::1": "db", SPARE.address: "spare"}
    assert changed.addresses == {address: (name,) for address, name in wanted.items()}
