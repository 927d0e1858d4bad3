"""Tests how a load balancer builds the cluster's status: each one's role, and why one is ignored."""

import asyncio
from typing import Any

from google.protobuf.json_format import MessageToDict

from gale.cli.status_tables import summary
from gale.core.config.shared_config import HealthPolicy, Service, SharedConfig
from gale.core.state.cluster_state import ClusterState, Node, NodeInfo, Reference
from gale.core.state.commands import Announce
from gale.errors import RemoteError
from gale.rpc.management.status import REASON_MAX, REASONS_MAX, cluster_status, local_status
from gale.rpc.v1 import api_pb2 as pb
from gale.types import ConsensusStatus, LocalStatus
from tests.unit.strategies import put

A, B, C = "10.0.0.1:9090", "10.0.0.2:9090", "10.0.0.3:9090"
SHARED = SharedConfig(HealthPolicy(3), (Service("default", 8080, 80),))
LOCAL_VIEW, REMOTE_VIEW = "checks_timeout: 5s here, 9s there", "checks_timeout: 9s here, 5s there"


def status_of(address: str, leader: str | None = A, own: dict[str, Any] | None = None, **raft: Any) -> pb.LocalStatus:
    """Return the status of a load balancer. `own` has further fields of LocalStatus."""
    consensus = ConsensusStatus(leader, 3, leader is not None, 41, frozenset({address}), **raft)
    return local_status(LocalStatus(address, "0.1.0", SHARED.hash, 7, consensus, {}, {}, **own or {}))


def rows(
    asked: pb.LocalStatus, *others: pb.LocalStatus | tuple[str, str], state: ClusterState | None = None
) -> dict[str, tuple[str, str]]:
    answers: dict[str, pb.LocalStatus | RemoteError] = {}
    for other in others:
        address, answer = other if isinstance(other, tuple) else (other.address, other)
        answers[address] = RemoteError(answer) if isinstance(answer, str) else answer
    status = asyncio.run(cluster_status(state or ClusterState(), asked, answers))
    assert [lb.address for lb in status.load_balancers] == sorted([asked.address, *answers])
    return {lb.address: (lb.role, lb.reason) for lb in status.load_balancers}


def test_leader_followers_a_learner_and_one_that_does_not_answer() -> None:
    assert rows(status_of(B), status_of(A), (C, "no connection")) == {
        A: ("leader", ""),
        B: ("follower", ""),
        C: ("unreachable", "no connection"),
    }
    assert rows(status_of(B, learner=True), status_of(A))[B] == ("learner", "")


def test_each_side_reports_an_ignored_load_balancer_from_its_own_view() -> None:
    odd = status_of(C, None, ignored={A: REMOTE_VIEW, B: REMOTE_VIEW})
    a, b = status_of(A, ignored={C: LOCAL_VIEW}), status_of(B, ignored={C: LOCAL_VIEW})
    assert rows(a, b, odd) == {A: ("leader", ""), B: ("follower", ""), C: ("ignored", LOCAL_VIEW)}
    assert rows(odd, a, b) == {
        A: ("ignored", REMOTE_VIEW),
        B: ("ignored", REMOTE_VIEW),
        C: ("ignored", f"{A}, {B} ignore it: {REMOTE_VIEW}"),
    }
    assert rows(a, b, (C, "no connection"))[C] == ("ignored", LOCAL_VIEW)


def test_a_difference_that_is_not_enforced_does_not_change_the_role() -> None:
    assert rows(status_of(A, differs={B: LOCAL_VIEW}), status_of(B))[B] == (
        "follower",
        f"its configuration differs: {LOCAL_VIEW}",
    )


def test_a_load_balancer_that_the_state_ignores_is_shown_as_ignored() -> None:
    state = ClusterState()
    for address, shared in ((A, SHARED), (B, SharedConfig(HealthPolicy(4), SHARED.services))):
        state, _ = put(state, Announce(0, address, f"{address}:1", "0.1.0", shared, True, address == A))
    role, reason = rows(status_of(A), status_of(B), state=state)[B]
    assert role == "ignored"
    assert reason.startswith(
        "its configuration differs from the reference: node_health.checks_before_routing is 4 in its file"
    )


def test_without_a_quorum_the_summary_names_the_locally_removed_nodes() -> None:
    def summary_with(*degraded: str) -> str:
        status = asyncio.run(cluster_status(ClusterState(), status_of(A, None, {"degraded": degraded}), {}))
        names = MessageToDict(status, preserving_proto_field_name=True, always_print_fields_with_no_presence=True)
        return summary({"leader": None, **names})

    assert summary_with("db", "web").endswith("nodes taken away here: db, web")
    assert summary_with().endswith("nodes taken away here: none")
    assert "NO QUORUM: " in summary_with()


def test_every_load_balancer_gives_the_same_reason_for_a_node() -> None:
    web = NodeInfo("web", "10.1.0.1")
    state = ClusterState(nodes={"web": Node(web, 1)}, reference=Reference(SHARED, False))
    seen = {A: {"web": "no answer", "gone": "x"}, B: {"web": "port 80: refused", "gone": "x"}, C: {}}
    answers = {address: status_of(address, own={"not_serving": why}) for address, why in seen.items()}
    reasons = set()
    for asked in answers:
        others = {address: answer for address, answer in answers.items() if address != asked}
        (node,) = asyncio.run(cluster_status(state, answers[asked], others)).nodes
        reasons.add(node.reason)
    assert reasons == {"does not serve: port 80: refused"}


def test_the_reasons_of_nodes_are_limited_in_number_and_length() -> None:
    why = {f"n{number}": "x" * 10_000 for number in range(2_000)}
    reasons = status_of(A, own={"not_serving": why}).not_serving
    assert (len(reasons), {len(words) for words in reasons.values()}) == (REASONS_MAX, {REASON_MAX})
