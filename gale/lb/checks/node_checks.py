"""Runs the active health checks that the tracker has planned, and proposes its votes on members.

The votes on nodes are proposed by the controller, together with those that follow from heartbeats.
"""

import asyncio
import math
import random
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import closing, suppress

from gale.contracts import Dataplane
from gale.core.health.checks.data_paths import OwnSources
from gale.core.health.checks.retirement import is_finishing_flows, may_leave, retiring_nodes
from gale.core.health.checks.tally import CheckTally, CheckTarget, ProbeOutcome, Subject, usual_interval_s
from gale.core.health.checks.tracker import HealthTracker
from gale.core.state.cluster_state import ClusterState
from gale.errors import DataplaneError
from gale.lb.checks.life_probes import LifeProber
from gale.lb.checks.prober import Probe
from gale.lb.checks.schedule import CheckSchedule
from gale.lb.loop.feature import Feature
from gale.lb.loop.local import LocalLoadBalancer
from gale.lb.loop.proposer import Proposer
from gale.lb.loop.reconciler import Reconciler
from gale.lb.loop.scheduler import StepScheduler
from gale.runtime.conditions import ConditionTracker
from gale.runtime.runner import in_slices, run_steps

REVIEW_S = 0.2  # This is less than a third of the shortest `checks_timeout`.
WATCHED_PER_S = 1_000  # This limits the work while thousands of machines fail.
CLIENTS_MS = 2_000  # A client repeats its SYN after a second, and gale counts that within another one.
RETIREMENT_ROUND_S = 2.0  # the longest time spent on counting flows before the state is read again

CountFlows = Callable[[str], Awaitable[Mapping[str, int | None]]]
"""It returns the flows of the named node on each load balancer, with None where the number is unknown."""


class NodeChecks(Feature):
    """NodeChecks connects the health tracker with the probes.

    `sources` returns the addresses that this load balancer currently sends from, and `probe` sends one probe.
    """

    name = "reports of checks"

    def __init__(
        self,
        lb: LocalLoadBalancer,
        scheduler: StepScheduler,
        dataplane: Dataplane,
        health: HealthTracker,
        loop_conditions: ConditionTracker,
        sources: Callable[[], OwnSources],
        probe: Probe,
    ) -> None:
        super().__init__(lb.clock)
        self._lb = lb
        self._scheduler = scheduler
        self._dataplane = dataplane
        self._health = health
        self._loop_conditions = loop_conditions
        self._now_ms = lb.clock.monotonic_ms
        self._sources = sources
        self._schedule = CheckSchedule(self._health.tallies, self._interval_s, self._run_check)
        self._life_prober = LifeProber(lb, dataplane, health, probe)
        self._proposer = Proposer(lb.in_force, lambda *_: scheduler.wake())
        self._plan_is_outdated = asyncio.Event()
        self._health.follow_listed_nodes(lb.state.in_force(lb.me.shared))
        self.add_job(lambda: self._watch_clients() if self._health.blocked_paths.direct.suspects else None, CLIENTS_MS)

    async def _watch_clients(self) -> None:
        """Find out whether the clients of the servers that do not answer at a service's address get anywhere."""
        nodes = (await self._dataplane.inspection.counters()).nodes
        later = {number: traffic.in_packets - traffic.flows for number, traffic in nodes.items()}
        self._health.blocked_paths.direct.note_later_packets(later)

    def step(self, state: ClusterState) -> None:
        lb, health = self._lb, self._health
        if health.plan_inputs_changed(state, lb.me.shared, self._sources()):
            self._plan_is_outdated.set()
        health.detector.probes_are_late = self._schedule.is_behind
        may_propose = self._proposer.idle and lb.in_force.accepts_decisions
        if may_propose and (report := health.member_report(state, lb.clock.wall_ms(), self._now_ms())):
            self._proposer.propose(report)

    def idle_ms(self, now_ms: int) -> float:
        return math.inf if self._proposer.idle else 0

    async def run(self) -> None:
        """Run the checks until this task is cancelled."""
        self._plan_is_outdated.set()
        with closing(self._life_prober):
            async with asyncio.TaskGroup() as group:
                group.create_task(self._schedule.run())
                for work in (self._replan, self._review, self._watch_machines, self._repeat_verdicts):
                    group.create_task(work())

    def _interval_s(self) -> float:
        return usual_interval_s(self._lb.policy())

    async def _replan(self) -> None:
        """Update the plan whenever the configuration, the nodes or this load balancer's addresses have changed."""
        while await self._plan_is_outdated.wait():
            self._plan_is_outdated.clear()
            state, me = self._lb.state, self._lb.me
            steps = self._health.plan_changes(state, me.shared, self._sources(), len(me.members) or 1)
            changes = await run_steps(steps)
            follow_up = self._health.apply_plan(state, changes, self._now_ms())
            self._schedule.add(follow_up.targets)
            await self._evaluate(follow_up.subjects)

    async def _run_check(self, target: CheckTarget, tally: CheckTally, timeout_s: float) -> float | None:
        """Send a scheduled probe, and return the pause before the next one, or None if the target is gone by now."""
        health, started_ms = self._health, self._now_ms()
        result = await self._life_prober.check(target, timeout_s)
        took_ms = self._now_ms() - started_ms
        if result.problem and not target.service_address:  # Those may fail for good on a healthy site.
            self._scheduler.hurry()
        if health.tallies.get(target) is not tally:
            return None
        outcome = ProbeOutcome(result.problem, result.drain, started_ms, result.has_run, result.was_answered, took_ms)
        pause_s = health.record_result(self._lb.state, target, outcome, self._now_ms())
        self._scheduler.wake_if_health_changed(self._health, self._lb.state)
        return pause_s

    async def _review(self) -> None:
        while True:
            follow_up = self._health.review(self._lb.state, self._now_ms())
            self._schedule.add(follow_up.targets)
            for condition in self._health.conditions(self._lb.state):
                self._loop_conditions.report(condition)
            await self._evaluate(follow_up.subjects)
            await self._scheduler.pause(REVIEW_S)

    async def _watch_machines(self) -> None:
        while True:
            names = self._health.machines_to_watch(self._lb.state, self._now_ms())
            async for name in in_slices(names):
                self._health.vouch(self._lb.state, name, self._now_ms())
                self._life_prober.search([name])
            await self._scheduler.pause(max(REVIEW_S, len(names) / WATCHED_PER_S))

    async def _repeat_verdicts(self) -> None:
        """Repeat the verdicts of checks that run less often than the failure detector needs a result."""
        repeated_ms = 0
        while True:
            if self._now_ms() - repeated_ms >= 1_000 * (self._interval_s() - REVIEW_S):
                repeated_ms = self._now_ms()
                await self._evaluate(self._health.plan.slower_than(1_000 * self._interval_s()))
            await self._scheduler.pause(REVIEW_S)

    async def _evaluate(self, subjects: Iterable[Subject]) -> None:
        async for subject in in_slices(subjects):
            self._health.evaluate(self._lb.state, subject, self._now_ms())
            self._scheduler.wake_if_health_changed(self._health, self._lb.state)


async def retire_delisted_nodes(
    lb: LocalLoadBalancer,
    scheduler: StepScheduler,
    health: HealthTracker,
    reconciler: Reconciler,
    count_flows: CountFlows,
) -> None:
    """Drain and dismiss the nodes that the configuration no longer lists, until this task is cancelled.

    Every load balancer votes to drain such a node, but only the leader counts its flows and dismisses it. This also
    ends the watch over the nodes whose agent has left, after their last flow.
    """

    async def count_own_flows(name: str) -> Mapping[str, int | None]:
        return {lb.address: reconciler.flows_left(lb.state, name)}

    async def dismiss_finished_nodes(count: CountFlows) -> None:
        nodes = retiring_nodes(lb.state, health.plan) if lb.decides else []
        # The order is random, so that every node gets its turn even if rounds are cut short.
        for node in random.sample(nodes, len(nodes)):
            flows_left = await count(node.info.id) if is_finishing_flows(node) else {}
            if lb.decides and may_leave(lb.state, node, flows_left):
                health.dismiss(node.info.id, lb.clock.monotonic_ms())
                scheduler.wake()

    async def stop_watching_finished_nodes(count: CountFlows) -> None:
        for node, signs in health.machines.left_to_count(lb.state, lb.clock.monotonic_ms()):
            if reconciler.draining.sockets_left(lb.state, node.info.id):
                signs.count_at_ms = math.inf  # Only the agent could count idle connections of l2 and l3.
            elif may_leave(lb.state, node, await count(node.info.id)):
                health.machines.finished.add(node.info.id)

    while True:
        await scheduler.pause(REVIEW_S)
        health.drain_delisted_nodes(lb.state, lb.clock.monotonic_ms())
        count = count_own_flows if lb.in_force.private else count_flows
        with suppress(TimeoutError, DataplaneError):
            async with asyncio.timeout(RETIREMENT_ROUND_S):
                await dismiss_finished_nodes(count)
                await stop_watching_finished_nodes(count)
