"""Probes the services' own ports when a check fails, to tell a graceful stop or a busy server from other failures.

gale/core/health/checks/closed_ports.py chooses the ports, and keeps the results.
"""

import asyncio
from collections.abc import Sequence
from math import inf

from gale.contracts import Dataplane
from gale.core.health.checks.causes import ALIVE, cause_of, is_busy
from gale.core.health.checks.closed_ports import Endpoint, life_probes
from gale.core.health.checks.data_paths import tcp_check
from gale.core.health.checks.tally import CheckTally, CheckTarget, usual_interval_s
from gale.core.health.checks.tracker import HealthTracker
from gale.core.state.cluster_state import DOWN, Node
from gale.lb.checks.prober import Probe
from gale.lb.loop.local import LocalLoadBalancer
from gale.lb.loop.scheduler import StepScheduler
from gale.net.probe import Result

TIMEOUT_S = 0.5  # A live machine refuses at once, and the report of a failure waits for these probes.
AGENTS_PER_STEP = 25


class ClosedPortProber:
    """A ClosedPortProber sends the port probes that failures wait for."""

    def __init__(
        self, lb: LocalLoadBalancer, scheduler: StepScheduler, dataplane: Dataplane, health: HealthTracker, probe: Probe
    ) -> None:
        self._lb = lb
        self._scheduler = scheduler
        self._dataplane = dataplane
        self._health = health
        self._probe = probe
        self._closed_ports = health.closed_ports
        self._agents = set[str]()  # the nodes with gale-node whose ports are being probed
        self._due = asyncio.Event()

    async def check(self, target: CheckTarget, tally: CheckTally, timeout_s: float) -> Result:
        """Run a check, and find the closed ports if it fails.

        The search for signs of life runs within the check's own time, so that a dead machine fails no later for it.
        After a first timeout, its result waits until the next check is overdue, so one lost probe stays out of the log.
        """
        limit_s = target.check.timeout_ms / 1_000 or timeout_s
        probes: list[asyncio.Future[Result]] = []
        watched: list[Node] = []

        async def watch() -> None:
            await asyncio.sleep(min(TIMEOUT_S, limit_s / 2))
            for name, key in () if target.is_data_path else self._health.plan.subjects.get(target, ())[:1]:
                if (node := self._lb.state.nodes.get(name)) and node.has_flows:
                    watched.append(node)
                    tally.activity = min(tally.activity, activity := self._activity(node))
                    targets = life_probes(self._lb.state.shared, node, key)
                    probes.extend(asyncio.ensure_future(self._probe(other, limit_s)) for other in targets)
                    if tally.failed == 1 and (tally.was_alive or activity > tally.activity):
                        await self._find_closed_ports(target, ALIVE, was_down=False)

        watching = asyncio.create_task(watch())
        try:
            result = await self._probe(target, timeout_s)
        finally:
            watching.cancel()
            answers = [probe.result() for probe in probes if not probe.cancel()]
        before, tally.activity = tally.activity, self._activity(watched[0]) if watched and result.problem else inf
        if result.problem and result.has_run and not (result.drain or target.is_data_path):
            has_answered = any(answer.has_run and not answer.problem for answer in answers)
            has_sent = before < tally.activity < inf
            tally.was_alive = (has_answered or has_sent) and is_busy(result.problem)
            counts_now = tally.was_alive and (tally.failing or tally.fall == 1)
            await self._find_closed_ports(target, ALIVE if counts_now else result.problem, tally.verdict == DOWN)
        return result

    async def _find_closed_ports(self, target: CheckTarget, problem: str, was_down: bool) -> None:
        found = {}
        for subject in dict.fromkeys(self._health.plan.subjects.get(target, ())):
            causes, left = self._closed_ports.probes_after_check(self._lb.state, subject, target, problem, was_down)
            found[subject] = causes | await self._causes_at(left)
        for subject, causes in found.items():  # Ports that were recorded before the failure counts would expire.
            self._closed_ports.record_after_check(subject, target, problem, causes)

    def _activity(self, node: Node) -> int:
        """Return a number that rises with each packet that a node sends to a client, and with each heartbeat."""
        heard_ms = None if node.info.agentless else self._health.detector.heard_ms(node.info.id)
        return self._dataplane.inspection.packets_from(node.numbers) + (heard_ms or 0)

    def step(self) -> None:
        waiting = self._closed_ports.waiting_agents
        if waiting and not waiting.keys() <= self._agents:
            self._due.set()

    async def run(self) -> None:
        """Probe the ports of nodes whose gale-node reports a failed probe, until this task is cancelled."""
        waiting = self._closed_ports.waiting_agents = {}
        try:
            async with asyncio.TaskGroup() as group:
                while await self._due.wait():
                    self._due.clear()
                    for name in [name for name in waiting if name not in self._agents][:AGENTS_PER_STEP]:
                        self._agents.add(name)
                        group.create_task(self._after_agent_failure(name, waiting[name]))
        finally:
            self._closed_ports.waiting_agents = None

    async def _after_agent_failure(self, name: str, reason: str) -> None:
        causes, endpoints = self._closed_ports.probes_after_agent(self._lb.state, name, reason)
        causes |= await self._causes_at(endpoints)
        self._agents.discard(name)
        self._health.record_agent_ports(name, causes)
        self._scheduler.wake()

    async def _causes_at(self, endpoints: Sequence[Endpoint]) -> dict[Endpoint, str]:
        """Probe all endpoints at once, and return the cause of each failure. It is empty where a port accepts."""
        timeout_s = min(TIMEOUT_S, usual_interval_s(self._lb.policy()))
        probes = (self._probe(CheckTarget(address, tcp_check(port)), timeout_s) for address, port in endpoints)
        results = await asyncio.gather(*probes)
        return {
            endpoint: cause_of(result.problem) if result.problem else ""
            for endpoint, result in zip(endpoints, results, strict=True)
        }
