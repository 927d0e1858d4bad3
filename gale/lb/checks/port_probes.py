"""Probes the services' own ports after a check has failed, to tell a graceful stop from other failures.

gale/core/health/checks/closed_ports.py chooses the ports, and keeps the results.
"""

import asyncio
from collections.abc import Sequence

from gale.core.health.checks.causes import cause_of
from gale.core.health.checks.closed_ports import Endpoint
from gale.core.health.checks.data_paths import tcp_check
from gale.core.health.checks.tally import CheckTarget, usual_interval_s
from gale.lb.checks.prober import Probe
from gale.lb.controller import Controller

TIMEOUT_S = 0.5  # A live machine refuses at once, and the report of a failure waits for these probes.
AGENTS_PER_STEP = 25


class ClosedPortProber:
    """A ClosedPortProber sends the port probes that failures wait for."""

    def __init__(self, controller: Controller, probe: Probe) -> None:
        self._lb = controller
        self._probe = probe
        self._closed_ports = controller.health.closed_ports
        self._agents = set[str]()  # the nodes with gale-node whose ports are being probed
        self._due = asyncio.Event()

    async def after_failed_check(self, target: CheckTarget, problem: str, was_down: bool) -> None:
        """Probe the ports of the subjects that depend on a check. Call it before the failed result is counted."""
        closed_ports = self._closed_ports
        subjects = dict.fromkeys(self._lb.health.plan.subjects.get(target, ())).keys()
        with closed_ports.probing(subjects):
            for subject in subjects:
                causes, endpoints = closed_ports.probes_after_check(self._lb.state, subject, target, problem, was_down)
                closed_ports.record_after_check(subject, target, causes | await self._causes_at(endpoints))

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
        self._lb.health.record_agent_ports(name, causes)
        self._lb.wake()

    async def _causes_at(self, endpoints: Sequence[Endpoint]) -> dict[Endpoint, str]:
        """Probe all endpoints at once, and return the cause of each failure. It is empty where a port accepts."""
        timeout_s = min(TIMEOUT_S, usual_interval_s(self._lb.policy()))
        probes = (self._probe(CheckTarget(address, tcp_check(port)), timeout_s) for address, port in endpoints)
        results = await asyncio.gather(*probes)
        return {
            endpoint: cause_of(result.problem) if result.problem else ""
            for endpoint, result in zip(endpoints, results, strict=True)
        }
