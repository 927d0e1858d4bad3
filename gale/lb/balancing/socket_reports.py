"""Asks the agents for their open l2 and l3 connections, so that none of them breaks when slots move.

Each agent has a stream on which it gets a query whenever its node's slots change (gale/core/flows/sockets.py). Its
answer pins the connections in all other slots to the node, for as long as their sockets exist. A complete answer also
ends the learning period of the slots that the node has lost, and is the count that a drain waits for. The packet
path remembers the connections of nodes without such answers.
"""

import asyncio
import random
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace

from gale.core.conditions import Condition
from gale.core.flows.sockets import UNKNOWN, ServiceSlots, SocketQuery, SocketReport
from gale.core.health.checks.tracker import HealthTracker
from gale.core.state.cluster_state import ClusterState, Node
from gale.core.steps import Steps
from gale.core.text.listing import join_some
from gale.dataplane.balancing.slot_moves import MOVED
from gale.dataplane.flows.reported_sockets import ReportedSockets, Runs
from gale.errors import DataplaneError
from gale.lb.loop.feature import Feature
from gale.lb.loop.local import LocalLoadBalancer
from gale.lb.loop.reconciler import ProgrammedState
from gale.lb.loop.scheduler import StepScheduler
from gale.runtime.runner import run_steps

REVIEW_MS = 10_000  # The queries are reviewed this often, because learning periods end without a change of the maps.
RETRY_MS = 60_000  # An agent whose report did not fit is asked again after this long.
RECONNECT_MS = 10_000  # A drain waits this long for an agent whose stream has ended, and then counts without it.
NOT_STORED = Condition("socket reports", "the open connections that an agent has reported cannot all be pinned")


Sender = tuple[str, str]
"""A Sender is the name and the address of a node. Two machines may use one name, but only one of them is the node."""


@dataclass
class _Agent:
    """An _Agent is the state of one node's reports."""

    changed: asyncio.Event | None  # This is None once the stream has ended.
    query: SocketQuery | None = None
    number: int = 0  # This is 0 while the node is not in the maps.
    target: object = None  # The session is for these maps, and for this number and generation of the node.
    situation: object = None  # A change of this needs a new answer, even if the question stays the same.
    counts: Mapping[str, int] | None = None  # This is the answer to the query, for the services that the agent sees.
    failed_ms: int | None = None
    ended_ms: int = 0

    @property
    def is_steady(self) -> bool:
        return self.changed is not None and self.query is not None and self.failed_ms is None


class SocketReports(Feature):
    """SocketReports keeps the agents' queries current, and passes their reports on to the maps."""

    name = "socket queries"

    def __init__(
        self,
        lb: LocalLoadBalancer,
        scheduler: StepScheduler,
        health: HealthTracker,
        programmed: ProgrammedState,
        table: Callable[[], ReportedSockets],
    ) -> None:
        super().__init__(lb.clock)
        self._lb = lb
        self._scheduler = scheduler
        self._health = health
        self._programmed = programmed
        self._table = table
        self._agents: dict[Sender, _Agent] = {}
        self._query_inputs: object = None  # The queries are right for this result of `_inputs`.
        self._answered = set[Sender]()  # The learning periods do not follow these nodes' answers yet.
        self._blind = frozenset[int]()  # The agents of these nodes do not see the sockets of some service of theirs.
        self._unreported_for: object = None
        self._updating = self.add_job(lambda: run_steps(self._update_queries()) if self._agents else None, REVIEW_MS)

    def step(self, state: ClusterState) -> None:
        maps, nodes = self._table().maps, self._programmed.written.nodes
        if self._programmed.attached and self._unreported_for != (inputs := (maps, maps.directory, nodes, self._blind)):
            numbers = {node.number for node in nodes.values() if node.info.agentless} | self._blind
            maps.set_unreported(frozenset(numbers if maps.directory.dsr_tcp_listeners and maps.slots.learning else ()))
            self._unreported_for = inputs
        if self._agents and (self._answered or self._query_inputs != self._inputs()):
            self._updating.request()

    @contextmanager
    def stream(self, sender: Sender) -> Iterator[asyncio.Event]:
        """Register an agent's stream. The event is set whenever `query` has a new result."""
        changed = asyncio.Event()
        self._agents[sender] = agent = _Agent(changed)
        self._updating.request()
        self._scheduler.hurry()
        try:
            yield changed
        finally:
            agent.changed, agent.ended_ms = None, self._clock.monotonic_ms()

    def query(self, sender: Sender) -> SocketQuery | None:
        return agent.query if (agent := self._agents.get(sender)) else None

    def take(self, sender: Sender, report: SocketReport) -> None:
        """Write one part of a report to the maps. Raises ValueError if it does not match its query."""
        (name, _), agent, table = sender, self._agents.get(sender), self._table()
        if not agent or not (query := agent.query) or report.session != query.session:
            return
        if agent.target != _target(table, agent.number):
            return  # The next query begins a new session.
        try:
            if agent.number:
                table.remove(agent.number, report.removed)
                table.add(agent.number, query.session, report.added)
        except DataplaneError as error:
            agent.failed_ms = self._clock.monotonic_ms()
            self._conditions.report(NOT_STORED.because(NOT_STORED.message, f"{name}: {error}", subject=name))
        if report.counts is None:
            return
        if report.serial == query.serial:
            if len(report.counts) != len(query.services):
                raise ValueError(
                    f"{len(report.counts)} counts of sockets: the query has {len(query.services)} services"
                )
            if agent.counts is None and agent.failed_ms is None:
                self._conditions.clear(NOT_STORED, name)
                self._answered.add(sender)
            counts = zip(query.services, report.counts, strict=True)
            agent.counts = {service.name: count for service, count in counts if count > UNKNOWN}
            owners = self._programmed.written.slot_owners
            if served := {service.name for service in query.services if agent.number in owners(service.name)}:
                self._blind = self._blind - {agent.number} | ({agent.number} if served - set(agent.counts) else set())
            if agent.counts or not query.services:  # If its scan has failed, the older entries are all that is known.
                table.sessions[agent.number] = query.session
        if self._answered or table.lacks_flags:
            self._updating.request()
            self._scheduler.wake()

    def _inputs(self) -> object:
        """Return everything that the queries depend on, apart from the time."""
        table, nodes = self._table(), self._programmed.written.nodes
        return table, table.maps.slots.writes, table.maps.directory, table.failed, self._programmed.attached, nodes

    def _update_queries(self) -> Steps[None]:
        """Flag the reported slots, end the learning periods that are no longer needed, and then renew the queries."""
        table = self._table()
        yield from table.flag()
        if self._query_inputs == self._inputs():  # Otherwise the next run knows whose answers still count.
            answered, self._answered = self._answered, set()
            if not table.maps.slots.has_moved and all(agent.is_steady for agent in self._agents.values()):
                return
            yield from self._end_learning(table, answered)
        inputs, state, services = self._inputs(), self._programmed.written, []
        for service in table.services():
            services.append(service)
            yield
        for (name, address), agent in list(self._agents.items()):
            node = state.nodes.get(name)
            is_listed = node and node.info.address == address
            self._renew(
                agent, node.number if node and is_listed and table.maps.node(node.number) else 0, table, services
            )
            if not agent.changed and not agent.counts and self._agents[name, address] is agent:
                table.sessions.pop(agent.number, None)
                self._conditions.clear(NOT_STORED, name)
                if not is_listed:
                    del self._agents[name, address]
            yield
        self._query_inputs = inputs

    def _end_learning(self, table: ReportedSockets, answered: Collection[Sender]) -> Steps[None]:
        """End the learning period of the slots that these nodes have lost, because all their connections are known.

        Connections from before a change of their service need the whole period. So does a member that reports nothing,
        because the period records its new connections for the case that their slots move again.
        """
        state, slots = self._programmed.written, table.maps.slots
        if not answered or not self._programmed.attached or table.maps.has_previous_listeners:
            return
        complete = defaultdict[str, set[int]](set)
        for name, address in answered:
            agent, node = self._agents.get((name, address)), state.nodes.get(name)
            if agent and node and agent.failed_ms is None and state.reports_to_all(node):
                for service in agent.counts or ():
                    complete[service].add(agent.number)
        tables, connected = dict(slots.tables), [agent for agent in self._agents.values() if agent.changed]
        for service, numbers in complete.items():
            if (current := slots.tables.get(service)) and current is tables[service] and current.has_moved:
                reporting = {agent.number for agent in connected if agent.counts is None or service in agent.counts}
                if state.slot_owners(service) <= reporting:
                    slots.end_learning(service, numbers)
                yield

    def _renew(
        self, agent: _Agent, number: int, table: ReportedSockets, services: list[tuple[ServiceSlots, Runs]]
    ) -> None:
        """Give an agent a new query if its last one is outdated. The connections of a failed member are not wanted."""
        asked = tuple(
            replace(service, own=runs[number]) if number in runs else service
            for service, runs in services
            if number and number not in table.failed.get(service.name, ())
        )
        query, target = agent.query, _target(table, number)
        situation = self._programmed.attached, [runs.get(number | MOVED) for _, runs in services]
        is_retry = agent.failed_ms is not None and self._clock.monotonic_ms() - agent.failed_ms >= RETRY_MS
        if not query or target != agent.target or is_retry:
            table.sessions.pop(agent.number, None)
            table.sessions.pop(number, None)
            query, agent.failed_ms = SocketQuery(random.getrandbits(32) or 1, 0, ()), None
        elif (asked, situation) == (query.services, agent.situation):
            return
        agent.query = SocketQuery(query.session, query.serial + 1, asked)
        agent.number, agent.target, agent.situation, agent.counts = number, target, situation, None
        if agent.changed:
            agent.changed.set()

    def counts(self, node: Node) -> Mapping[str, int] | None:
        """Return a node's reported connections for each service that its agent sees, or None until it has answered."""
        agent = self._agents.get((node.info.id, node.info.address))
        if agent is None or (not agent.changed and self._clock.monotonic_ms() - agent.ended_ms >= RECONNECT_MS):
            return {}
        return agent.counts if self._query_inputs == self._inputs() else None

    def missing_reports(self, state: ClusterState) -> str:
        """Return what this machine should wait for before it gets l2 and l3 clients, or an empty string.

        An agent opens its stream before it sends heartbeats, so one that has only done the latter is too old to report.
        """
        if not (table := self._table()).maps.directory.dsr_tcp_listeners:
            return ""
        is_behind = self._lb.in_force.private or self._programmed.generation != state.generation
        if self._programmed.attached and is_behind:
            return "its slots may be outdated"
        detector, now_ms = self._health.detector, self._clock.monotonic_ms()
        is_current = self._query_inputs == self._inputs() and not table.lacks_flags

        def is_known(node: Node) -> bool:
            agent = self._agents.get((node.info.id, node.info.address))
            has_reported = agent is None or (is_current and agent.changed is not None and agent.counts is not None)
            return has_reported and detector.is_heard(node.info.id, now_ms)

        agents = (node for node in state.nodes.values() if node.has_flows and not node.info.agentless)
        # The agent of a node that only keeps its connections may be gone.
        agents = (node for node in agents if node.phase.forwards or detector.is_heard(node.info.id, now_ms))
        missing = [node.info.id for node in agents if not is_known(node)]
        return f"the open connections of {join_some(missing, 3)} are not known yet" if missing else ""


def _target(table: ReportedSockets, number: int) -> object:
    return table, number, table.maps.generation(number)
