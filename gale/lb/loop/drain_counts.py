"""Counts the flows that draining nodes and members still have, for operators and for gale-nodes that are about to stop.

A count reads the whole flow table. One count therefore serves every caller, and the next one starts only after a pause
as long as the last count took.

Only the holder of a floating address counts its flows, so a move of an address invalidates all previous counts.

The l2 and l3 connections that an agent reports are counted apart, because every load balancer knows of the same ones.
"""

from collections import Counter
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from itertools import chain

from gale.contracts import Clock, FlowTable
from gale.core.conditions import Condition, Severity
from gale.core.state.cluster_state import ClusterState, Floating, Node, Phase
from gale.errors import DataplaneError
from gale.runtime.conditions import ConditionTracker
from gale.runtime.runner import Job, Run
from gale.types import FlowChoice

PAUSE_MIN_MS = 100
COUNT_FAILED = Condition(
    "drain count",
    severity=Severity.ERROR,
    event="the flows of draining nodes cannot be counted",
    cleared_event="the flows of draining nodes can be counted again",
)


Member = tuple[str, int]  # the name of a service, and the member's number in the kernel
SocketCounts = Callable[[Node], Mapping[str, int] | None]
"""It returns the connections that a node's agent has reported for each service, or None while the report is due."""


class DrainCounter:
    """A DrainCounter answers from its last count, and starts a new count in the background when one is due.

    `table` returns this load balancer's flow table, and `me` is its address in the log.
    """

    def __init__(
        self,
        table: Callable[[], FlowTable],
        clock: Clock,
        me: str = "",
        reported_sockets: SocketCounts = lambda node: {},
    ) -> None:
        self._me = me
        self._floating: Mapping[str, Floating] = {}  # The counts are valid for these holders.
        self._table = table
        self._reported_sockets = reported_sockets
        self._state = ClusterState()
        self._node_flows: Mapping[tuple[int, int], int] = {}  # by `_drain_id`
        self._member_flows: Mapping[Member, int] = {}
        self._wanted_members = set[Member]()  # for the next count
        conditions = ConditionTracker()
        self._counting = Job(
            self._start_count,
            every_ms=lambda count_ms: max(PAUSE_MIN_MS, count_ms),
            ended=lambda error: conditions.report(COUNT_FAILED.because(error)),
            clock=lambda: clock.monotonic_ms() / 1_000,
        )

    def left(self, state: ClusterState, name: str, generation: int) -> int | None:
        """Return the number of a node's flows, or None while it is unknown or the kernel may still add some.

        `generation` is that of the view in the maps. Raises DataplaneError if the flows cannot be counted.
        """
        node = state.nodes.get(name)
        if node is None or not node.has_flows:
            return 0
        if node.phase is Phase.ROUTING or generation < state.generation:
            return None
        self._count_when_due(state)
        return None if self._reported_sockets(node) is None else self._node_flows.get(_drain_id(node))

    def sockets_left(self, state: ClusterState, name: str, service: str = "") -> int:
        """Return the number of connections that a node's agent has reported, in one service or in all."""
        counts = (self._reported_sockets(node) if (node := state.nodes.get(name)) and node.has_flows else None) or {}
        return counts.get(service, 0) if service else sum(counts.values())

    def left_of_members(
        self, state: ClusterState, service: str, numbers: Collection[int], generation: int
    ) -> int | None:
        """Return the same as `left` for the members of one service that have these numbers."""
        if generation < state.generation or not state.slot_owners(service).isdisjoint(numbers):
            return None
        members = [(service, number) for number in numbers]
        self._wanted_members.update(members)
        self._count_when_due(state)
        is_reported = all(
            self._reported_sockets(node) is not None for node in state.nodes.values() if node.number in numbers
        )
        counted = is_reported and all(member in self._member_flows for member in members)
        return sum(self._member_flows[member] for member in members) if counted else None

    def _count_when_due(self, state: ClusterState) -> None:
        self._state = state
        if state.floating != self._floating:
            self._floating = state.floating
            self._node_flows = {}
            self._member_flows = {}
        if not any(address.to for address in self._floating.values()):
            self._counting.advance()
        if self._counting.error:
            raise DataplaneError(self._counting.error)

    def _start_count(self) -> Run:
        members, self._wanted_members = self._wanted_members, set()
        return self._count([node for node in self._state.nodes.values() if _is_draining(node)], members, self._floating)

    def forget_ended_drains(self, state: ClusterState) -> None:
        """Forget the counts of nodes and members that no longer drain, because they may drain again."""
        if self._node_flows:
            drains = {_drain_id(node) for node in state.nodes.values() if _is_draining(node)}
            self._node_flows = {drain: count for drain, count in self._node_flows.items() if drain in drains}
        if self._member_flows:
            self._member_flows = {
                (service, number): count
                for (service, number), count in self._member_flows.items()
                if service in state.tables and number not in state.slot_owners(service)
            }

    def _reported(self, numbers: Collection[int]) -> frozenset[Member]:
        """Return the members whose pins need no counting. An older load balancer that asks ignores `sockets_left`."""
        nodes = (node for node in self._state.nodes.values() if node.number in numbers)
        nodes = (node for node in nodes if self._state.reports_to_all(node))
        return frozenset((service, node.number) for node in nodes for service in self._reported_sockets(node) or ())

    async def _count(self, nodes: list[Node], members: Collection[Member], floating: Mapping[str, Floating]) -> None:
        """Count the flows of these nodes and members, and keep the result unless a floating address has moved."""
        table = self._table()
        by_number: Counter[int | None] = Counter()
        nodes = [node for node in nodes if table.settled(node.number)]
        by_member = dict.fromkeys((member for member in members if table.settled(member[1])), 0)
        numbers = [*(number for node in nodes for number in node.numbers), *(number for _, number in by_member)]
        only_one = len(nodes) + len(by_member) == 1
        choice = FlowChoice(node=numbers[0], members=tuple(numbers[1:])) if only_one else FlowChoice()
        held = frozenset(name for name, address in floating.items() if address.holder == self._me)
        followers = table.followers()
        counts = await table.count(replace(choice, held=held, reported=self._reported(numbers))) if numbers else {}
        # With affinity, a flow may have replaced another one in a part of the table that was already counted.
        missed = {(service, "tcp", number, "established"): 1 for service, number in table.followers() - followers}
        for (service, _, number, flow_state), count in chain(counts.items(), missed.items()):
            if flow_state != "ended":
                by_number[number] += count
                if number and (service, number) in by_member:
                    by_member[service, number] += count
        if floating is self._floating:
            self._member_flows = {**self._member_flows, **by_member}
            self._node_flows = {_drain_id(node): sum(by_number[number] for number in node.numbers) for node in nodes}


def _is_draining(node: Node) -> bool:
    """Return whether a node gets no new flows while its open ones go on."""
    return node.phase is Phase.DRAINING or node.keeps_flows


def _drain_id(node: Node) -> tuple[int, int]:
    """Identify one drain of a node, by the node's number and the time at which its phase began."""
    return node.number, node.since_ms
