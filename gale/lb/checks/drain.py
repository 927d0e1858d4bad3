"""Counts the flows that draining nodes and members still have, for operators and for gale-nodes that are about to stop.

A count reads the whole flow table. One count therefore answers everyone who asks, and the next one waits as long as the
last one took.

Only the holder of a floating address counts its flows, so a move of an address makes all earlier counts invalid.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace

import structlog

from gale.conditions import ConditionTracker
from gale.contracts import Clock, FlowTable
from gale.core.conditions import Condition, Severity
from gale.core.state import ClusterState, Floating, Node, Phase
from gale.errors import DataplaneError
from gale.types import FlowChoice

log = structlog.get_logger()

REST_MS = 100
COUNT_FAILED = Condition(
    "drain count",
    severity=Severity.ERROR,
    event="the flows of draining nodes cannot be counted",
    cleared_event="the flows of draining nodes can be counted again",
)


class DrainCounter:
    """`table` returns this load balancer's flow table, and `me` is its address in the log."""

    def __init__(self, table: Callable[[], FlowTable], clock: Clock, me: str = "") -> None:
        self._me = me
        self._floating: Mapping[str, Floating] = {}  # The counts are valid for these holders.
        self._table = table
        self._clock = clock
        self._counting: asyncio.Task[None] | None = None
        self._rests_until_ms = 0
        self._left: Mapping[tuple[int, int], int] = {}  # drain of a node -> its flows
        self._asked = set[tuple[str, int]]()  # service and number of the members for the next count
        self._of_members: Mapping[tuple[str, int], int] = {}
        self._conditions = ConditionTracker()

    def left(self, state: ClusterState, name: str, generation: int) -> int | None:
        """The node's flows; None while they are not counted yet, or the kernel may still give the node new ones.
        `generation`: that of the maps. Raises DataplaneError if the flows cannot be counted."""
        node = state.nodes.get(name)
        if node is None or not node.has_flows:
            return 0
        if node.phase is Phase.ROUTING or generation < state.generation:
            return None
        self._count_when_due(state)
        return self._left.get(_as_it_drains(node))

    def left_of_members(
        self, state: ClusterState, service: str, numbers: Collection[int], generation: int
    ) -> int | None:
        """The same for the members of one service that have these numbers. Other services' flows do not count."""
        if generation < state.generation or not state.slot_owners(service).isdisjoint(numbers):
            return None
        members = [(service, number) for number in numbers]
        self._asked.update(members)
        self._count_when_due(state)
        counted = all(member in self._of_members for member in members)
        return sum(self._of_members[member] for member in members) if counted else None

    def _count_when_due(self, state: ClusterState) -> None:
        idle = self._counting is None or self._counting.done()
        if state.floating != self._floating:
            self._floating, self._left, self._of_members = state.floating, {}, {}
        moving = any(each.to for each in self._floating.values())
        if idle and not moving and self._clock.monotonic_ms() >= self._rests_until_ms:
            draining = [node for node in state.nodes.values() if _finishes(node)]
            self._counting = asyncio.get_running_loop().create_task(self._count(draining, self._asked, self._floating))
            self._asked = set()
        if reason := self._conditions.text_of(COUNT_FAILED):
            raise DataplaneError(reason)

    def heed(self, state: ClusterState) -> None:
        """Forget the counts of nodes that no longer drain: they may drain again."""
        if self._left:
            draining = {_as_it_drains(node) for node in state.nodes.values() if _finishes(node)}
            self._left = {key: many for key, many in self._left.items() if key in draining}
        if self._of_members:
            self._of_members = {
                (service, number): many
                for (service, number), many in self._of_members.items()
                if service in state.tables and number not in state.slot_owners(service)
            }

    async def _count(
        self, nodes: list[Node], members: Collection[tuple[str, int]], floating: Mapping[str, Floating]
    ) -> None:
        began_ms, table = self._clock.monotonic_ms(), self._table()
        flows: Counter[int | None] = Counter()  # by node number
        trouble = ""
        try:
            nodes = [node for node in nodes if table.settled(node.number)]
            member_check = dict.fromkeys((member for member in members if table.settled(member[1])), 0)
            numbers = [*(number for node in nodes for number in node.numbers), *(number for _, number in member_check)]
            few = len(nodes) + len(member_check) == 1
            choice = FlowChoice(node=numbers[0], members=tuple(numbers[1:])) if few else FlowChoice()
            choice = replace(choice, held=frozenset(name for name, each in floating.items() if each.holder == self._me))
            for (service, _, number, flow_state), many in (await table.count(choice)).items() if numbers else ():
                if flow_state != "ended":
                    flows[number] += many
                    if number and (service, number) in member_check:
                        member_check[service, number] += many
            if floating is self._floating:
                self._of_members = {**self._of_members, **member_check}
                self._left = {_as_it_drains(node): sum(flows[number] for number in node.numbers) for node in nodes}
        except DataplaneError as error:
            trouble = str(error)
        self._conditions.report(COUNT_FAILED.because(trouble))
        now_ms = self._clock.monotonic_ms()
        self._rests_until_ms = now_ms + max(REST_MS, now_ms - began_ms)


def _finishes(node: Node) -> bool:
    """Whether a node gets no new flows, while open ones go on."""
    return node.phase is Phase.DRAINING or node.keeps_flows


def _as_it_drains(node: Node) -> tuple[int, int]:
    """Identifies one drain of a node: its number, and when the phase began."""
    return node.number, node.since_ms
