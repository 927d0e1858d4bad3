"""Tests when gale-lb trusts an agent's report enough to stop learning, with real maps and programs."""

from array import array
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

import gale
from gale.core.config.shared_config import HealthPolicy, Service, SharedConfig
from gale.core.flows.sockets import UNKNOWN, SocketReport
from gale.core.forwarding.slots import SlotTable
from gale.core.state.cluster_state import ClusterState, LoadBalancer, Node, NodeInfo, Phase, Reference
from gale.core.steps import at_once
from gale.errors import DataplaneError
from gale.lb.balancing.socket_reports import SocketReports
from gale.lb.loop.reconciler import ProgrammedState
from gale.runtime.clock import SystemClock
from tests.packet.dsr import L2, NODE, OTHER, DsrBalancer
from tests.packet.moving_slots import Client, MovingSlots

pytestmark = pytest.mark.thorough("it loads programs of its own")

SHARED = SharedConfig(HealthPolicy(3, 1_000), (Service(L2.name, L2.dport, L2.dport, mode="l2"),))
SENDER = "old", NODE.address


def cluster(version: str = gale.__version__, reports_to: int = 2) -> ClusterState:
    old = Node(NodeInfo(*SENDER, reports_to=reports_to), NODE.number, Phase.DRAINING)
    new = Node(NodeInfo("new", OTHER.address, reports_to=2), OTHER.number, Phase.ROUTING)
    versions = {"10.0.0.1:9090": gale.__version__, "10.0.0.2:9090": version}
    return ClusterState(
        reference=Reference(SHARED, False),
        members=tuple(versions),
        load_balancers={address: LoadBalancer(address, "", version, SHARED) for address, version in versions.items()},
        nodes={"old": old, "new": new},
        tables={L2.name: SlotTable(array("H", [OTHER.number]).tobytes(), bytes(2))},
    )


class Drain:
    """A Drain has moved all slots from the node "old" to "new", and has asked the old node's agent."""

    def __init__(self, dsr: DsrBalancer, state: ClusterState, new_one_reports: bool = True) -> None:
        self.moving, self.state = MovingSlots(dsr), state
        self.programmed = ProgrammedState(written=state, attached=True)
        self.lb, self.health = Mock(clock=SystemClock(), in_force=SimpleNamespace(private=None)), Mock()
        self.reports = SocketReports(self.lb, Mock(), self.health, self.programmed, lambda: self.moving.pinned.reported)
        self.moving.move_slots(NODE, OTHER)
        self.stream = self.reports.stream(SENDER)
        self.stream.__enter__()
        self.other_stream = self.reports.stream(("new", OTHER.address))
        if new_one_reports:
            self.other_stream.__enter__()
        self.settle()

    def settle(self) -> None:
        for _ in range(2):
            at_once(self.reports._update_queries())

    def answer(self, count: int, query=None) -> None:
        query = query or self.reports.query(SENDER)
        counts = tuple(count if service.name == L2.name else 0 for service in query.services)
        self.reports.take(SENDER, SocketReport(query.session, query.serial, counts=counts))
        self.settle()

    @property
    def is_learning(self) -> bool:
        return self.moving.node_for(Client(L2, 4, 40000).packet()) is NODE

    @property
    def count(self):
        counts = self.reports.counts(self.state.nodes["old"])
        return counts and counts.get(L2.name, "not reported")


def test_a_complete_report_ends_the_learning_and_gives_the_drain_its_count(dsr: DsrBalancer) -> None:
    drain = Drain(dsr, cluster())
    assert drain.count is None
    assert "old" in drain.reports.missing_reports(drain.state)
    drain.answer(12)
    assert (drain.is_learning, drain.count) == (False, 12)
    assert "old" not in drain.reports.missing_reports(drain.state)
    drain.stream.__exit__(None, None, None)
    drain.settle()
    assert drain.count == 12, "a drain does not end because the agent reconnects"
    assert "old" in drain.reports.missing_reports(drain.state)


@pytest.mark.parametrize(
    ("change", "new_one_reports"), [({"version": "0.8.0"}, True), ({"reports_to": 1}, True), ({}, False)], ids=str
)
def test_slots_keep_learning_for_a_load_balancer_or_new_owner_without_reports(dsr, change, new_one_reports) -> None:
    drain = Drain(dsr, cluster(**change), new_one_reports)
    drain.answer(12)
    assert (drain.is_learning, drain.count) == (True, 12)


def test_an_agent_that_cannot_see_the_connections_counts_as_none(dsr: DsrBalancer) -> None:
    drain = Drain(dsr, cluster())
    drain.answer(UNKNOWN)
    assert (drain.is_learning, drain.count) == (True, "not reported")


def test_connections_are_remembered_only_for_nodes_that_do_not_report_them(dsr: DsrBalancer) -> None:
    state = cluster()
    drain = Drain(dsr, replace(state, tables={L2.name: SlotTable(array("H", [NODE.number]).tobytes(), bytes(2))}))

    def unreported() -> frozenset[int]:
        drain.reports.step(state)
        return drain.moving.maps.unreported

    assert not unreported()
    drain.answer(UNKNOWN)
    assert unreported() == {NODE.number}
    drain.answer(0)
    assert not unreported()
    listed = Node(NodeInfo("new", OTHER.address, agentless=True), OTHER.number, Phase.ROUTING)
    drain.programmed.written = replace(state, nodes={**state.nodes, "new": listed})
    assert unreported() == {OTHER.number}


def test_an_answer_to_an_older_query_ends_nothing(dsr: DsrBalancer) -> None:
    drain = Drain(dsr, cluster())
    query = drain.reports.query(SENDER)
    drain.answer(0, replace(query, serial=query.serial - 1))
    assert (drain.is_learning, drain.count) == (True, None)


def test_a_report_that_does_not_fit_is_a_problem_and_ends_nothing(dsr: DsrBalancer, monkeypatch) -> None:
    drain = Drain(dsr, cluster())
    monkeypatch.setattr(drain.moving.pinned.reported, "add", Mock(side_effect=DataplaneError("the map is full")))
    drain.answer(12)
    assert (drain.is_learning, drain.count) == (True, 12)
    assert [condition.detail for condition in drain.reports.conditions()] == ["old: the map is full"]


def test_the_agent_of_a_failed_member_is_not_asked_for_its_connections(dsr: DsrBalancer) -> None:
    drain = Drain(dsr, cluster())
    assert L2.name in [service.name for service in drain.reports.query(SENDER).services]
    drain.moving.pinned.reported.failed = {L2.name: {NODE.number}}
    drain.settle()
    assert L2.name not in [service.name for service in drain.reports.query(SENDER).services]
