"""Runs the control loop of a load balancer, which reports health to the log and writes the state to the maps.

    checks ──> health tracker ──> report ──> log ──> state ──> plan ──> writes ──> maps

The decisions are pure functions in gale/core. This file gives them the time and the state, and acts on their results.
"""

from collections.abc import Iterator
from dataclasses import replace
from secrets import token_bytes

import structlog

from gale.contracts import Dataplane
from gale.core.conditions import Condition, not_ready_reasons
from gale.core.floating.without_quorum import LEADER_MS
from gale.core.health.checks.backup_waits import BackupWaits
from gale.core.health.checks.heartbeat_refusals import HeartbeatRefused
from gale.core.health.checks.tracker import HealthTracker
from gale.core.machine.readiness import cut_off_condition, ignored_condition, startup_conditions
from gale.core.private_state import Automatic, removed_privately
from gale.core.replication.cluster_time import correction
from gale.core.replication.next_proposal import is_timed_proposal_due, next_proposal, timed_proposal
from gale.core.state.cluster_state import ClusterState
from gale.core.state.commands import SECRET_BYTES, Command, Report
from gale.core.state.outcome import Applied, Outcome, Rejected
from gale.core.status.load_balancers import servers_lost
from gale.lb.loop.event_log import EventLog
from gale.lb.loop.feature import Feature
from gale.lb.loop.local import LocalLoadBalancer
from gale.lb.loop.proposer import Proposer
from gale.lb.loop.reconciler import Reconciler
from gale.lb.loop.scheduler import StepScheduler
from gale.runtime.conditions import ConditionTracker
from gale.runtime.log import LogRateLimiter
from gale.runtime.pacing import REST_MAX_MS
from gale.types import ConsensusStatus, LocalStatus

log = structlog.get_logger()

NO_QUORUM = Condition(
    "consensus",
    "no quorum: operators can change nothing; forwarding continues, and this load balancer judges the servers alone",
    "gale-ctl status says why, and what to do",
)


class Controller:
    """The Controller steps the reconciler and the features, and proposes what this load balancer has to report.

    `conditions` has the findings of the loop itself, and those that the features share with it. With `resumes`, the
    load balancer may start from its stored log if there is no quorum.
    """

    def __init__(
        self,
        lb: LocalLoadBalancer,
        scheduler: StepScheduler,
        dataplane: Dataplane,
        health: HealthTracker,
        conditions: ConditionTracker,
        reconciler: Reconciler,
        resumes: bool = False,
    ) -> None:
        self._lb, self._scheduler, self._dataplane = lb, scheduler, dataplane
        self._consensus, self._in_force, self._clock = lb.consensus, lb.in_force, lb.clock
        self._health, self._conditions, self._reconciler = health, conditions, reconciler
        self.features: list[Feature] = []
        """These are stepped in order. They are added afterwards, because some of them need `local_status`."""
        self._backup_waits = BackupWaits(health)
        self._proposer = Proposer(lb.in_force, self._on_outcome)
        self._event_log = EventLog()
        self._check_lines = LogRateLimiter("more checks of nodes changed than this")
        self._refusal_lines = LogRateLimiter("more checks were refused than this")
        self._resumes, self._resumed = resumes, False
        self._waits_since_ms: int | None = None
        self._awaited: list[str] = []  # The log has last named these load balancers as missing.
        self._clock_offset_ms: int | None = None  # While this one leads, this is wall time minus monotonic time.

    async def leave(self) -> None:
        """Return when the features have handed their work over. Call it before a planned stop."""
        for feature in self.features:
            await feature.leave()

    def local_status(self) -> LocalStatus:
        """Collect this load balancer's status from all of its parts."""
        status, private = self._consensus.status(), self._in_force.private
        local = LocalStatus(
            address=self._lb.me.load_balancer,
            version=self._lb.me.version,
            config_hash=self._lb.me.shared.hash,
            generation=self._reconciler.programmed.generation,
            consensus=status,
            verdicts=self._dataplane.inspection.verdicts(),
            attachments=self._dataplane.inspection.attachments,
            degraded=tuple(sorted(removed_privately(private, self._in_force.base))) if private else (),
            not_serving=self._health.reasons_by_node(self._lb.state, self._clock.monotonic_ms()),
            check_reasons=dict(self._health.check_reasons),
            conditions=tuple(filter(None, self._current_conditions(status))),
            repairs=self._reconciler.repairs,
            doubted=tuple(self._health.second_checks),
        )
        if private and (self._health.doubt.contact_ms is None or self._health.doubt.has_lost_contact):
            local = replace(local, servers_lost=servers_lost(self._lb.state, local.not_serving))
        local = self._dataplane.inspection.status(local)
        for feature in self.features:
            local = feature.status(local)
        return local

    def is_ready(self, status: ConsensusStatus) -> bool:
        """Return what /readyz would say, without collecting the whole status."""
        return not not_ready_reasons(self._current_conditions(status))

    def _current_conditions(self, status: ConsensusStatus) -> Iterator[Condition]:
        """Yield the conditions of all parts, in the order in which /readyz names them. Some of them may not hold."""
        state, inspection = self._lb.state, self._dataplane.inspection
        yield from startup_conditions(self._consensus.ready or self._resumed, bool(inspection.attachments))
        yield from self._conditions
        for feature in (self._in_force, *self.features):
            yield from feature.failures
        yield from self._reconciler.conditions()
        isolated = self._health.doubt.has_lost_contact and not status.connected - {self._lb.address}
        yield cut_off_condition(state, self._lb.address, inspection.nodes.no_route_reason, status.quorum, isolated)
        for feature in self.features:
            yield from feature.conditions()
        yield ignored_condition(self._consensus.state, self._lb.address)

    async def run(self) -> None:
        """Take steps until cancelled. A failure is logged once, and the next step tries again."""
        self._in_force.load()
        try:
            await self._scheduler.run(self.step, self._idle_ms, self._limited_by_timeouts)
        finally:
            for feature in (self._in_force, *self.features):
                feature.close()

    def _limited_by_timeouts(self, pause_s: float) -> float:
        """Shorten a pause if a node's timeout ends earlier."""
        until_ms = self._health.detector.until_silence_ms(self._clock.monotonic_ms())
        return pause_s if until_ms is None else min(pause_s, until_ms / 1_000)

    def _idle_ms(self, now_ms: int) -> float:
        """Return how long all parts can wait for the next step. There is no rest while anything is wrong."""
        idle_ms = self._health.detector.until_overdue_ms(now_ms)
        for feature in self.features:
            if (idle_ms := min(idle_ms, feature.idle_ms(now_ms))) <= 0:
                return 0
        state = self._lb.state
        is_steady = self._consensus.ready and self._reconciler.is_steady and self._proposer.idle
        if not is_steady or self._in_force.private or any(self._conditions) or self._health.needs_attention(state):
            return 0
        if self._lb.leads and is_timed_proposal_due(state, self._clock.wall_ms() + REST_MAX_MS):
            return 0
        return idle_ms

    def step(self) -> None:
        """Write the state in force to the kernel, step each feature, and start the next proposal."""
        now_ms, state, status = self._clock.monotonic_ms(), self._lb.state, self._consensus.status()
        in_force, is_private = self._in_force, self._in_force.private is not None
        self._health.tick(
            state, self._lb.policy(), is_private or status.leader == self._lb.address, now_ms, self._scheduler.rest_ms
        )
        self._health.follow_quorum(is_private, in_force.was_reported, now_ms)
        self._log_health_events(now_ms)
        self._event_log.write(state.transitions, now_ms, replayed=not (self._consensus.ready or is_private))
        has_log = self._consensus.ready or self._resume(now_ms)
        self._log_awaited(status, is_waiting=not (has_log or status.quorum))
        in_force.advance(state, has_log)
        if not has_log or (not self._reconciler.programmed.attached and in_force.may_be_outdated):
            for feature in self.features:
                feature.advance(state, has_log=False)
            return
        self._reconciler.step(state, self._lb.me.shared, in_force.base if is_private else None, now_ms)
        for feature in self.features:
            feature.advance(state)
        # Only one proposal runs at a time. Whatever happens meanwhile goes into the next one.
        if self._proposer.idle and (command := self._next_command(state, status, now_ms)):
            self._proposer.propose(command)

    def _log_health_events(self, now_ms: int) -> None:
        self._check_lines.settle(now_ms)
        self._refusal_lines.settle(now_ms)
        for event in self._health.take_events():
            fields = {"node": event.node.id, "address": event.node.address}
            if isinstance(event, HeartbeatRefused):
                if self._refusal_lines.allows(now_ms):
                    log.warning("check refused", **fields, reason=event.reason)
            elif self._check_lines.allows(now_ms):
                if event.reason:
                    log.warning("node does not pass its check", **fields, reason=event.reason)
                else:
                    log.info("node passes its check", **fields)

    def _log_awaited(self, status: ConsensusStatus, is_waiting: bool) -> None:
        """Log which load balancers this one is waiting for before it can forward, whenever they change."""
        awaited = sorted(set(self._lb.me.members) - status.connected) if is_waiting else []
        if awaited and awaited != self._awaited:
            log.info(f"gale-lb waits for the other load balancers, and has no contact with {', '.join(awaited)} yet")
        self._awaited = awaited

    def _resume(self, now_ms: int) -> bool:
        """Return whether to continue from the stored log, like a load balancer that has lost its quorum."""
        status = self._consensus.status()
        if status.learner or status.outdated:  # Its stored log is gone, or is known to be wrong.
            self._resumed, self._waits_since_ms = False, now_ms
        if self._waits_since_ms is None or status.quorum or status.ignored:
            self._waits_since_ms = now_ms
        if (
            self._resumes
            and not self._resumed
            and self._lb.state.reference
            and now_ms - self._waits_since_ms >= LEADER_MS
        ):
            self._resumed = True
            log.warning(
                "no leader since the start: continuing from the stored log", generation=self._lb.state.generation
            )
        # Once there is a leader, it has to catch up first, unless it has verdicts of its own to forward by.
        return self._resumed and (self._in_force.private is not None or not status.quorum)

    def _next_command(self, state: ClusterState, status: ConsensusStatus, now_ms: int) -> Command | None:
        """Return the next command to propose, if any. Housekeeping comes before this load balancer's health report."""
        offset_before_ms, self._clock_offset_ms = self._clock_offset_ms, None
        if status.quorum or status.stalled:
            self._conditions.clear(NO_QUORUM)
        else:
            self._conditions.report(NO_QUORUM)
        if not (status.can_commit or self._in_force.private):
            return None
        wall_ms, me = self._clock.wall_ms(), self._lb.me.load_balancer
        leads = status.leader == me
        if leads or not status.quorum:
            self._clock_offset_ms = offset_ms = wall_ms - self._clock.monotonic_ms()
            if set_clock := correction(state, wall_ms, 0 if offset_before_ms is None else offset_ms - offset_before_ms):
                return set_clock
        if (stop_waiting := self._backup_waits.due(state, wall_ms, now_ms)) and self._lb.decides:
            return stop_waiting
        if not (status.can_commit and self._consensus.ready):
            return timed_proposal(state, wall_ms) or self._health.node_report(state, wall_ms, now_ms)
        logged = replace(self._consensus.state, nodes=state.nodes, bans=state.bans) if self._in_force.private else state
        housekeeping = next_proposal(
            logged,
            self._lb.me,
            leads=leads,
            connected=status.connected,
            time_ms=wall_ms,
            secret=token_bytes(SECRET_BYTES),
        )
        if not self._in_force.accepts_decisions and isinstance(housekeeping, Automatic | None):
            return None
        # A learner cannot vote yet, and its announcement could put a list into force that counts it as a voter.
        if housekeeping and not status.learner:
            return housekeeping
        if state.ignored(me):
            return None
        return self._health.node_report(state, wall_ms, now_ms)

    def _on_outcome(self, command: Command, outcome: Outcome) -> None:
        if isinstance(outcome, Rejected):
            log.warning("proposal rejected", command=type(command).__name__, reason=outcome.reason)
        elif isinstance(outcome, Applied) and isinstance(command, Report):
            self._health.refusals.update(command, outcome.refusals)
        self._scheduler.wake()
