"""Queries and commands of operators (gale.contracts.Operator)."""

from collections.abc import Collection, Sequence
from dataclasses import replace

from gale.contracts import FlowTable
from gale.core.admin_commands import apply_admin_command, truncate_texts, why_command_unsupported
from gale.core.commands import AdminCommand, Barrier
from gale.core.outcome import Outcome, Rejected
from gale.core.state import ClusterState
from gale.core.state_builder import StateBuilder
from gale.lb.controller import Controller
from gale.lb.floating.floating import FloatingAddresses
from gale.runner import in_slices
from gale.types import Counters, Explanation, PacketQuery, Reached, Traffic

FLOWLESS = ("no_flow", "taking_over", "derived", "to_holder", "not_held", "flow_awaited")
"""Verdicts for a client's packet in the middle of an unknown flow."""


class Operations:
    def __init__(self, controller: Controller, floating: FloatingAddresses) -> None:
        self._consensus, self._dataplane = controller.consensus, controller.dataplane
        self._clock, self._reconciler = controller.clock, controller.reconciler
        self.address, self.local_status = controller.address, controller.local_status
        self.verify, self.hand_over = self._reconciler.verify, self._consensus.hand_over
        self.stream_flows = floating.exchange.tell

    @property
    def state(self) -> ClusterState:
        return self._consensus.state

    @property
    def flows(self) -> FlowTable:
        return self._dataplane.inspection.flows

    def flows_left(self, node: str) -> int | None:
        return self._reconciler.flows_left(self.state, node)

    def member_flows_left(self, service: str, numbers: Collection[int]) -> int | None:
        return self._reconciler.member_flows_left(self.state, service, numbers)

    async def counters(self) -> Counters:
        """A node's traffic includes that of its members with ports of their own."""
        counted, nodes = await self._dataplane.inspection.counters(), dict[int, Traffic]()
        main = {number: node.number for node in self.state.nodes.values() for number in node.ports.values()}
        async for number, traffic in in_slices(counted.nodes.items()):
            node = main.get(number, number)
            nodes[node] = nodes[node] + traffic if node in nodes else traffic
        return replace(counted, nodes=nodes)

    async def explain(self, question: PacketQuery) -> tuple[PacketQuery, Explanation]:
        explanation = await self._dataplane.inspection.explain(question)
        if explanation.verdict in FLOWLESS and explanation.side != "private" and not question.opening:
            return await self.explain(replace(question, opening=True))
        return question, explanation

    def reached(self, node: str) -> Sequence[Reached]:
        committed = self.state.nodes.get(node)
        return self._dataplane.inspection.nodes.reached(committed.number) if committed else ()

    async def order(self, order: AdminCommand) -> Outcome:
        if reason := why_command_unsupported(self.state, order):
            return Rejected(reason)
        outcome = await self._consensus.propose(replace(truncate_texts(order), time_ms=self._clock.wall_ms()))
        # The first attempt's rejection may have been lost, and its repetition counts as applied.
        again = apply_admin_command(StateBuilder(self.state, 0), order)
        return again if isinstance(again, Rejected) else outcome

    async def barrier(self) -> None:
        await self._consensus.propose(Barrier(self._clock.wall_ms()))
