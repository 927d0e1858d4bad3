"""Answers operators' queries and commits their commands, for the gRPC API and the status page."""

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace

from gale.contracts import Capture, Dataplane, FlowTable
from gale.core.admin.admin_commands import apply_admin_command, truncate_texts, why_command_unsupported
from gale.core.health.checks.tracker import HealthTracker
from gale.core.state.cluster_state import ClusterState
from gale.core.state.commands import AdminCommand, Barrier
from gale.core.state.outcome import Outcome, Rejected
from gale.core.state.state_builder import StateBuilder
from gale.lb.floating.floating import FloatingAddresses
from gale.lb.loop.local import LocalLoadBalancer
from gale.lb.loop.reconciler import Reconciler
from gale.lb.status.open_connections import OpenConnectionCounter
from gale.lb.status.statistics import Statistics
from gale.runtime.runner import in_slices
from gale.types import (
    Counters,
    Explanation,
    LocalStatus,
    NextHopStatus,
    PacketFilter,
    PacketQuery,
    PacketSample,
    Traffic,
)

FLOWLESS = ("no_flow", "taking_over", "derived", "to_holder", "not_held", "flow_awaited", "cookie_unproved")
"""A client's packet gets one of these verdicts if it is from the middle of an unknown flow."""


class Operations:
    """Operations implements gale.contracts.Operator, whose methods are documented there."""

    def __init__(
        self,
        lb: LocalLoadBalancer,
        dataplane: Dataplane,
        health: HealthTracker,
        reconciler: Reconciler,
        local_status: Callable[[], LocalStatus],
        floating: FloatingAddresses,
        statistics: Statistics,
    ) -> None:
        self._consensus = lb.consensus
        self._in_force = lb.in_force
        self._dataplane = dataplane
        self._clock = lb.clock
        self._reconciler = reconciler
        self.address = lb.address
        self.local_status = local_status
        self.awaits_check = health.awaits_check
        self.verify = self._reconciler.verify
        self.hand_over = self._consensus.hand_over
        self.recover = self._consensus.recover
        self.stream_flows = floating.exchange.stream
        self.confirm_flows = floating.confirmations.wait
        self.open_connections = OpenConnectionCounter(lambda: self.flows, lambda: self.state).get
        self.statistics = statistics

    @property
    def state(self) -> ClusterState:
        committed = self._consensus.state  # A private state includes a commit only after the next step.
        return self._in_force.state if self._in_force.base is committed else committed

    @property
    def flows(self) -> FlowTable:
        return self._dataplane.inspection.flows

    def flows_left(self, node: str) -> int | None:
        return self._reconciler.flows_left(self.state, node)

    def sockets_left(self, node: str, service: str = "") -> int:
        return self._reconciler.draining.sockets_left(self.state, node, service)

    def member_flows_left(self, service: str, numbers: Collection[int]) -> int | None:
        return self._reconciler.member_flows_left(self.state, service, numbers)

    async def counters(self) -> Counters:
        """Return all counters. A node's traffic includes that of its members with ports of their own."""
        counters = await self._dataplane.inspection.counters()
        node_of_member = {number: node.number for node in self.state.nodes.values() for number in node.ports.values()}
        nodes: dict[int, Traffic] = {}
        async for number, traffic in in_slices(counters.nodes.items()):
            node = node_of_member.get(number, number)
            nodes[node] = nodes[node] + traffic if node in nodes else traffic
        return replace(counters, nodes=nodes, members=counters.nodes)

    async def explain(self, question: PacketQuery) -> tuple[PacketQuery, Explanation]:
        explanation = await self._dataplane.inspection.explain(question)
        if explanation.verdict in FLOWLESS and explanation.side != "private" and not question.opening:
            return await self.explain(replace(question, opening=True))
        return question, explanation

    async def sample_packets(self, service: str, duration_s: float) -> list[PacketSample]:
        return await self._dataplane.sample_packets(service, duration_s)

    def capture(self, wanted: PacketFilter) -> Capture:
        return self._dataplane.capture(wanted)

    def reached(self, node: str) -> Sequence[NextHopStatus]:
        committed = self.state.nodes.get(node)
        return self._dataplane.inspection.nodes.reached(committed.number) if committed else ()

    async def commit_command(self, command: AdminCommand) -> Outcome:
        if reason := why_command_unsupported(self.state, command):
            return Rejected(reason)
        outcome = await self._consensus.propose(replace(truncate_texts(command), time_ms=self._clock.wall_ms()))
        # The rejection of a first attempt may have been lost, and a retry is always reported as applied. So apply the
        # command to a copy of the state, to see whether it is rejected.
        again = apply_admin_command(StateBuilder(self.state, 0), command)
        return again if isinstance(again, Rejected) else outcome

    async def barrier(self) -> None:
        await self._consensus.propose(Barrier(self._clock.wall_ms()))
