"""Tests when a load balancer reports that it has no contact with any node."""

import pytest

from gale.core.health.checks.check_plan import CheckPlan
from gale.core.health.checks.self_doubt import SelfDoubt
from gale.core.machine.readiness import cut_off_condition
from gale.core.state.cluster_state import ClusterState
from gale.core.state.commands import Ban, Drain, Missed, Report
from tests.unit.states import DB, WEB, A, B, C, applied, routing

NO_ROUTE, TIMEOUT_MS = "private is down", 3_000
HEALTHY = routing(WEB, DB)


def missed(*load_balancers: str) -> ClusterState:
    """Return a state in which these load balancers have missed every node."""
    return applied(HEALTHY, *(Report(0, address, (Missed("web"), Missed("db"))) for address in load_balancers))


@pytest.mark.parametrize(("me", "quorum"), [(A, True), (A, False), ("10.0.0.4:9090", True)])
def test_a_load_balancer_that_reaches_the_nodes_is_in_contact_even_if_none_reports_to_it(me: str, quorum: bool) -> None:
    assert not cut_off_condition(HEALTHY, me, "", quorum, isolated=False).text


def test_without_a_quorum_total_silence_means_no_contact() -> None:
    condition = cut_off_condition(HEALTHY, A, "", quorum=False, isolated=True)
    assert "no contact with any node or other load balancer" in condition.text


@pytest.mark.parametrize("quorum", [True, False])
def test_without_a_route_to_any_node_there_is_no_contact(quorum: bool) -> None:
    condition = cut_off_condition(HEALTHY, A, NO_ROUTE, quorum, isolated=False)
    assert condition.text == "it cannot reach any healthy node (2 in total): private is down"


def test_only_the_load_balancer_that_misses_all_nodes_has_no_contact() -> None:
    assert "the other load balancers do" in cut_off_condition(missed(A), A, "", quorum=True, isolated=True).text
    assert not cut_off_condition(missed(A), B, "", quorum=True, isolated=False).text
    assert not any(cut_off_condition(missed(A, B, C), me, "", quorum=True, isolated=True).text for me in (A, B, C))


def test_without_routing_nodes_no_load_balancer_is_cut_off() -> None:
    drained = applied(HEALTHY, Drain(0, "web", on=True), Drain(0, "db", on=True))
    for state in (ClusterState(), drained, applied(HEALTHY, Ban(0, "web"), Ban(0, "db"))):
        assert not cut_off_condition(state, A, NO_ROUTE, quorum=False, isolated=True).text


def test_contact_can_be_lost_only_after_a_node_was_seen() -> None:
    def is_lost_at(now_ms: int) -> bool:
        doubt.update(
            CheckPlan(), has_servers=True, has_agents=True, some_fail=False, timeout_ms=TIMEOUT_MS, now_ms=now_ms
        )
        return doubt.has_lost_contact

    doubt, heard_ms = SelfDoubt(), 10 * TIMEOUT_MS
    assert not any(map(is_lost_at, (0, heard_ms)))
    doubt.note_heartbeat("10.4.0.1", heard_ms)
    assert not any(is_lost_at(heard_ms + after_ms) for after_ms in (0, TIMEOUT_MS // 2, TIMEOUT_MS - 1))
    assert is_lost_at(heard_ms + TIMEOUT_MS)
