"""Lists and counts flows for operators, and passes requests to end flows on to ending.py.

Flows of l4 are in the table of return paths (table.py). That table also has copies of the flows of floating addresses
that another load balancer holds (sharing.py). These are ended like the others, but only their holder lists and counts
them. In l2 and l3 only pinned and remembered connections are known, and they are only counted (pinned_connections.py).
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache, partial
from typing import TypeVar

from gale.core.flows.flow_rules import EndedFlow, FlowRules
from gale.dataplane.balancing.affinity import ClientAffinity
from gale.dataplane.flows.ending import FlowEnder
from gale.dataplane.flows.entry_state import generation_of
from gale.dataplane.flows.inherited import InheritedFlows
from gale.dataplane.flows.live_tables import FlowTables
from gale.dataplane.flows.pinned_connections import PinnedConnections, Row
from gale.dataplane.flows.records import KernelRecords
from gale.dataplane.flows.silent import ProbeCounts, probe_silent_flows
from gale.dataplane.flows.table import TableSlice, describe_flow, flow_filter, matching_flows, table_slices
from gale.dataplane.maps import NodeIncarnation
from gale.errors import DataplaneError, ErrorKind
from gale.linux.bpf import jiffies
from gale.runtime.runner import PAUSE_S, Job, in_slices
from gale.types import Flow, FlowChoice, FlowCounts

T = TypeVar("T")

_NO_L4 = "no service uses mode l4: flows of l2 and l3 cannot be listed, because nodes reply to clients directly"


class FlowAdmin:
    """FlowAdmin implements gale.contracts.FlowTable. One query at a time reads the table, with pauses for the event
    loop.
    """

    def __init__(self, tables: FlowTables, pinned: PinnedConnections) -> None:
        self.tables = tables
        self._pinned = pinned
        self.reported = pinned.reported
        self.ender = FlowEnder(tables)
        self.records = KernelRecords(tables.program, lambda: self.ender.classifier)
        self.inherited = InheritedFlows(tables, lambda: self.ender.clients)
        self.affinity = ClientAffinity(tables.program)
        self.silent_probes = Job(partial(probe_silent_flows, tables, ProbeCounts()))
        self._rules = FlowRules()
        self._reading = asyncio.Lock()
        self._has_successor = False

    def start(self, replaced: "FlowAdmin | None", left_behind: Mapping[int, NodeIncarnation]) -> None:
        """Start to end flows in these tables, whose programs have just been attached.

        `replaced` belongs to the programs that this process ran until now. Its queue of requests, its history and its
        pending resets continue here. `left_behind` has the nodes that were removed while no gale-lb was running.
        """
        self._pinned.attached_at = jiffies.now()
        if replaced:
            self.ender = replaced.ender
            replaced._has_successor = True
        self.ender.start(self.tables, left_behind)
        self.affinity.scans.start()
        self.silent_probes.start()

    def close(self) -> None:
        """Stop ending flows, unless newer programs have taken that over."""
        self.inherited.rounds.stop()
        self.affinity.scans.stop()
        self.silent_probes.stop()
        if not self._has_successor:
            self.ender.close()

    @property
    def killed(self) -> int:
        return self.ender.killed

    @property
    def ended(self) -> Mapping[str, int]:
        return self.ender.counts

    @property
    def history(self) -> Sequence[EndedFlow]:
        return tuple(self.ender.history)

    @property
    def awaiting_reset(self) -> int:
        return self.ender.servers.waiting

    def follow(self, rules: FlowRules) -> None:
        """End the flows that these rules end, in the background. It raises DataplaneError while that fails."""
        for service, number in rules.newly_failed(self._rules):
            self._pinned.release_slots(service, number)
        self._rules, self.reported.failed = rules, rules.view.failed
        self.ender.follow(rules)
        if error := self.ender.scans.error or self.ender.idle_scans.error or self.inherited.rounds.error:
            raise DataplaneError(f"some flows that must end could not be ended yet: {error}")

    async def kill(self, choice: FlowChoice, cause: str = "") -> int:
        if not self.tables.has_l4:
            raise DataplaneError(_NO_L4)
        return await self.ender.kill(choice, cause)

    async def list_flows(self, choice: FlowChoice, most: int) -> tuple[list[Flow], bool]:
        """Return at most `most` of the chosen flows, and whether there are more."""
        flows: list[Flow] = []
        now = jiffies.now()
        current_node = self._current_node()
        async with self._reading:
            directory = self.tables.maps.directory
            async for part, states in self._walk(choice, now):
                for index, state in states:
                    if len(flows) == most:
                        return flows, True
                    entry = part.entry(index)
                    if part.is_unchanged(index):
                        listener = directory.entries[entry.listener]
                        node = current_node(entry.number, generation_of(entry.word))
                        flows.append(describe_flow(entry, state, listener, directory.service_of(listener), node, now))
        return flows, False

    async def count(self, choice: FlowChoice) -> FlowCounts:
        """Count the chosen flows of all modes by service, protocol, node and state."""
        counts = Counter[Row]()
        async with self._reading:
            async for batch in self._read(self._pinned.count(choice, jiffies.now())):
                counts += batch
            if self.tables.has_l4:
                counts += await self._count_l4(choice)
        return counts

    def followers(self) -> Counter[tuple[str, int]]:
        return self.affinity.followers()

    def settled(self, node: int) -> bool:
        return self._pinned.settled(node)

    async def _count_l4(self, choice: FlowChoice) -> Counter[Row]:
        """Count the flows of l4. They are counted by their raw numbers and named afterwards, because there may be
        millions.
        """
        by_number: Counter[tuple[int, int, int, str]] = Counter()
        directory = self.tables.maps.directory
        async for part, states in self._walk(choice, jiffies.now()):
            if states:
                listeners, nodes, words = part.column("listener"), part.column("number"), part.words
                by_number.update(
                    (listeners[index], nodes[index], generation_of(words[index]), state) for index, state in states
                )
        current_node = self._current_node()
        counts = Counter[Row]()
        for (number, node, generation, state), count in by_number.items():
            listener = directory.entries[number]
            row = directory.service_of(listener), listener.protocol, current_node(node, generation), state
            counts[row] += count
        return counts

    async def _walk(self, choice: FlowChoice, now: int) -> AsyncIterator[tuple[TableSlice, list[tuple[int, str]]]]:
        """Yield each slice of the table, with the index and state of the chosen flows that this machine serves."""
        tables = self.tables
        if not tables.has_l4:
            raise DataplaneError(_NO_L4)
        wanted = flow_filter(choice, tables.maps.directory, tables.generation)
        listeners = wanted.listeners & tables.own_listeners(choice.held)
        wanted = replace(wanted, listeners=listeners, sources=tables.own_sources(choice.held))
        async for part in self._read(table_slices(tables.program.maps["returns"])):
            yield part, matching_flows(part, wanted, now)

    def _read(self, parts: Iterator[T]) -> AsyncIterator[T]:
        """Read a table in time slices. Raises DataplaneError once newer programs have replaced these tables."""

        def while_current() -> Iterator[T]:
            while not self._has_successor:
                part = next(parts, None)
                if part is None:
                    return
                yield part
            raise DataplaneError(
                "the programs were replaced while their flows were being read: try again", kind=ErrorKind.TRY_AGAIN
            )

        return in_slices(while_current(), PAUSE_S)

    def _current_node(self) -> Callable[[int, int], int | None]:
        """Return a function that maps a node's number and generation to that number, or to None if the node is gone."""
        generations = cache(self.tables.generation)
        return lambda number, generation: number if generations(number) == generation else None
