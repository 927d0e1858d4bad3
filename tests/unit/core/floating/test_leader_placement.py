"""Tests when a leader that holds a floating address hands over, and to whom."""

from dataclasses import replace

import pytest

import gale
from gale.core.config.shared_config import SharedConfig
from gale.core.floating.assignment import RETURNED_MS, LoadBalancerReadiness
from gale.core.floating.leader_placement import ruled_out_by_operator, successors
from gale.core.state.cluster_state import ClusterState, Floating, LoadBalancer, Transition

A, B, C = ALL = "10.0.0.1:9090", "10.0.0.2:9090", "10.0.0.3:9090"
CALM = LoadBalancerReadiness(eligible_ms=dict.fromkeys(ALL, RETURNED_MS))


def cluster(*holders: str, names=ALL, version: str = gale.__version__) -> ClusterState:
    return ClusterState(
        load_balancers={name: LoadBalancer(name, "", version, SharedConfig()) for name in names},
        floating={f"203.0.113.{number}": Floating(holder, 1) for number, holder in enumerate(holders)},
    )


@pytest.mark.parametrize(
    ("state", "wanted"),
    [
        pytest.param(cluster(A), [B, C], id="it holds the address"),
        pytest.param(cluster(B), [], id="another one holds it"),
        pytest.param(cluster(A, B), [C], id="one is free"),
        pytest.param(cluster(A, B, C), [], id="all hold one"),
        pytest.param(cluster(A, names=(A, B)), [], id="a pair"),
        pytest.param(replace(cluster(A), drained=frozenset({B})), [C], id="one is drained"),
        pytest.param(cluster(A, version="0.6.0"), [], id="an upgrade"),
    ],
)
def test_the_successors_of_a_leader(state: ClusterState, wanted: list[str]) -> None:
    assert successors(state, CALM, A) == wanted


def test_nothing_is_handed_over_just_after_a_load_balancer_has_returned() -> None:
    assert not successors(cluster(A), LoadBalancerReadiness(eligible_ms={**CALM.eligible_ms, C: 100}), A)


@pytest.mark.parametrize(
    ("events", "ruled_out"),
    [
        pytest.param([(0, B, A)], set(), id="an ordinary election"),
        pytest.param([(0, B, f"to be {A}"), (50, B, A)], set(ALL), id="a request for it"),
        pytest.param([(0, B, A), (60_000, A, f"to be {A}")], set(ALL), id="a request while it leads"),
        pytest.param([(0, B, "to be another one"), (50, B, A)], {B}, id="a request for any other"),
        pytest.param([(0, B, f"to be {A}"), (60_000, B, A)], set(), id="an election long after the request"),
        pytest.param([(0, A, f"to be {C}"), (2_000, f"to be {C}", A)], {A}, id="a request that failed"),
    ],
)
def test_what_an_operator_has_ruled_out(events: list[tuple[int, str, str]], ruled_out: set[str]) -> None:
    transitions = tuple(
        Transition(n, at_ms, "leader", before, after, "") for n, (at_ms, before, after) in enumerate(events)
    )
    assert ruled_out_by_operator(replace(cluster(A), transitions=transitions), A) == ruled_out
