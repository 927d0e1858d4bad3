"""Runs the control loop of a load balancer, which reports health to the log and writes the state to the maps.

    checks ──> health tracker ──> report ──> log ──> state ──> plan ──> writes ──> maps

The decisions are pure functions in gale/core. This file gives them the time and the state, and acts on their results.
"""

import asyncio
from collections.abc import Iterator
from dataclasses import replace
from secrets import token_bytes

import structlog

from gale.contracts import Clock, Consensus, Dataplane
from gale.core.conditions import Condition, not_ready_reasons
from gale.core.config.shared_config import HealthPolicy
from gale.core.floating.without_quorum import LEADER_MS
from gale.core.health.checks.backup_waits import BackupWaits
from gale.core.health.checks.heartbeat_refusals import HeartbeatRefused
from gale.core.health.checks.tracker import HealthTracker
from gale.core.machine.readiness import cut_off_condition, ignored_condition, startup_conditions
from gale.core.private_state import Automatic, removed_privately
from gale.core.replication.cluster_time import correction
from gale.core.replication.next_proposal import is_timed_proposal_due, next_proposal, timed_proposal
from gale.core.state.cluster_state import ClusterState
from gale.core.state.commands import SECRET_BYTES, Announce, Command, Report
from gale.core.state.outcome import Applied, Outcome, Rejected
from gale.core.status.load_balancers import servers_lost
from gale.lb.loop.event_log import EventLog
from gale.lb.loop.feature import Feature
from gale.lb.loop.proposer import Proposer
from gale.lb.loop.reconciler import Reconciler
from gale.lb.loop.state_in_force import StateInForce
from gale.lb.loop.verdict_file import VerdictFile
from gale.runtime.conditions import ConditionTracker
from gale.runtime.log import LogRateLimiter
from gale.runtime.pacing import ACTIVE_MS, REST_MAX_MS, Pacer
from gale.types import ConsensusStatus, LocalStatus

log = structlog.get_logger()

STEP_S = 0.05
NO_QUORUM = Condition(
    "consensus",
    "no quorum: operators can change nothing; forwarding continues, and this load balancer judges the servers alone",
    "gale-ctl status says why, and what to do",
)


class Controller:
    """The Controller steps the reconciler and the features, and proposes what this load balancer has to report.

    `me` is how this load balancer announces itself to the others. With `resumes`, it may start from its stored log if
    there is no quorum.
    """

    def __init__(
        self,
        me: Announce,
        consensus: Consensus,
        dataplane: Dataplane,
        clock: Clock,
        resumes: bool = False,
        verdicts: VerdictFile | None = None,
    ) -> None:
        self.me, self.address = me, me.load_balancer
        self.consensus, self.dataplane, self.clock = consensus, dataplane, clock
        self.in_force = StateInForce(self.address, consensus, dataplane, clock, self.wake, verdicts)
        self.health = HealthTracker(self.address, self.policy())
        self._waits = BackupWaits(self.health)
        self.conditions = ConditionTracker()
        self.reconciler = Reconciler(dataplane, self.health, clock, self.conditions, self.wake, self.address)
        self.features: list[Feature] = []
        self._proposer = Proposer(self.in_force, self._decided)
        self._pacer = Pacer(STEP_S, clock.monotonic_ms)
        self._stepped = asyncio.Event()
        self._rest_ms = 0  # The pause after the last step was planned to be this much longer than STEP_S.
        self._event_log = EventLog()
        self._check_lines = LogRateLimiter("more checks of nodes changed than this")
        self._refusal_lines = LogRateLimiter("more checks were refused than this")
        self._resumes, self._resumed = resumes, False
        self._waits_since_ms: int | None = None
        self._awaited: list[str] = []  # The log has last named these load balancers as missing.
        self._clock_offset_ms: int | None = None  # While this one leads, this is wall time minus monotonic time.

    def announce(self, me: Announce) -> None:
        """Announce a reloaded configuration to the others."""
        self.me = me
        self.wake()

    async def stepped(self) -> None:
        """Return after the next step."""
        await self._stepped.wait()

    async def stepped_or_resting(self) -> None:
        """Return as soon as the loop is known to work: at once if it rests, and otherwise after the next step."""
        if not self._pacer.is_resting:
            await self.stepped()

    async def pause(self, pause_s: float) -> None:
        """Sleep for `pause_s`, or until the next step if the controller rests. Loops that poll thus rest with it."""
        await (self.stepped() if self._pacer.is_resting else asyncio.sleep(pause_s))

    async def leave(self) -> None:
        """Return when the features have handed their work over. Call it before a planned stop."""
        for feature in self.features:
            await feature.leave()

    def policy(self) -> HealthPolicy:
        """Return the cluster's health policy, or that of this load balancer's file while the log has none."""
        return self.consensus.state.shared.health if self.consensus.state.reference else self.me.shared.health

    @property
    def state(self) -> ClusterState:
        """Return the state in force. It differs from `consensus.state` without a quorum, and just after that."""
        return self.in_force.state

    @property
    def leads(self) -> bool:
        return self.consensus.status().leader == self.address

    @property
    def decides(self) -> bool:
        """Return whether the leader's automatic decisions are made here, as they also are without a quorum."""
        return self.in_force.private is not None or (self.leads and self.in_force.accepts_decisions)

    def local_status(self) -> LocalStatus:
        """Collect this load balancer's status from all of its parts."""
        status, private = self.consensus.status(), self.in_force.private
        local = LocalStatus(
            address=self.me.load_balancer,
            version=self.me.version,
            config_hash=self.me.shared.hash,
            generation=self.reconciler.generation,
            consensus=status,
            verdicts=self.dataplane.inspection.verdicts(),
            attachments=self.dataplane.inspection.attachments,
            degraded=tuple(sorted(removed_privately(private, self.in_force.base))) if private else (),
            not_serving=self.health.reasons_by_node(self.state, self.clock.monotonic_ms()),
            check_reasons=dict(self.health.check_reasons),
            conditions=tuple(filter(None, self._current_conditions(status))),
            repairs=self.reconciler.repairs,
            doubted=tuple(self.health.second_checks),
        )
        if private and (self.health.doubt.contact_ms is None or self.health.doubt.has_lost_contact):
            local = replace(local, servers_lost=servers_lost(self.state, local.not_serving))
        local = self.dataplane.inspection.status(local)
        for feature in self.features:
            local = feature.status(local)
        return local

    def is_ready(self, status: ConsensusStatus) -> bool:
        """Return what /readyz would say, without collecting the whole status."""
        return not not_ready_reasons(self._current_conditions(status))

    def _current_conditions(self, status: ConsensusStatus) -> Iterator[Condition]:
        """Yield the conditions of all parts, in the order in which /readyz names them. Some of them may not hold."""
        state, inspection = self.state, self.dataplane.inspection
        yield from startup_conditions(self.consensus.ready or self._resumed, bool(inspection.attachments))
        yield from self.conditions
        for feature in (self.in_force, *self.features):
            yield from feature.failures
        yield from self.reconciler.conditions()
        isolated = self.health.doubt.has_lost_contact and not status.connected - {self.address}
        yield cut_off_condition(state, self.address, inspection.nodes.no_route_reason, status.quorum, isolated)
        for feature in self.features:
            yield from feature.conditions()
        yield ignored_condition(self.consensus.state, self.address)

    def wake(self) -> None:
        """Take the next step now, because something has changed."""
        self._pacer.wake()

    def hurry(self, for_ms: int = ACTIVE_MS) -> None:
        """Take the next step within 50 ms, because something may have changed, and keep that pace for this long."""
        self._pacer.hurry(for_ms)

    def wake_if_health_changed(self) -> None:
        """Take a step if the health tracker needs one. Call it after giving the tracker a heartbeat or a result."""
        if self.health.report_is_urgent:
            self.health.report_is_urgent = False
            self.wake()
        elif self._pacer.is_resting and self.health.needs_attention(self.state):
            self.hurry()

    async def run(self) -> None:
        """Take steps until cancelled: one after each commit, and one every 50 ms unless all parts can wait longer.

        A failure is logged once, and the next step tries again.
        """
        self.in_force.load()
        try:
            while True:
                self._pacer.start_round()
                self.step()
                pause_s = self._pacer.plan_pause_s(self._idle_ms)
                self._rest_ms = round(1_000 * (pause_s - STEP_S))
                self._stepped.set()
                self._stepped = asyncio.Event()
                await asyncio.sleep(0)  # A task that wakes the loop at every step must not starve the other tasks.
                await self._pacer.pause(self._limited_by_timeouts(pause_s))
        finally:
            for feature in (self.in_force, *self.features):
                feature.close()

    def _limited_by_timeouts(self, pause_s: float) -> float:
        """Shorten a pause if a node's timeout ends earlier."""
        until_ms = self.health.detector.until_silence_ms(self.clock.monotonic_ms())
        return pause_s if until_ms is None else min(pause_s, until_ms / 1_000)

    def _idle_ms(self, now_ms: int) -> float:
        """Return how long all parts can wait for the next step. There is no rest while anything is wrong."""
        idle_ms = self.health.detector.until_overdue_ms(now_ms)
        for feature in self.features:
            if (idle_ms := min(idle_ms, feature.idle_ms(now_ms))) <= 0:
                return 0
        state = self.state
        is_steady = self.consensus.ready and self.reconciler.is_steady and self._proposer.idle
        if not is_steady or self.in_force.private or any(self.conditions) or self.health.needs_attention(state):
            return 0
        if self.leads and is_timed_proposal_due(state, self.clock.wall_ms() + REST_MAX_MS):
            return 0
        return idle_ms

    def step(self) -> None:
        """Write the state in force to the kernel, step each feature, and start the next proposal."""
        now_ms, state, status = self.clock.monotonic_ms(), self.state, self.consensus.status()
        in_force, is_private = self.in_force, self.in_force.private is not None
        self.health.tick(state, self.policy(), is_private or status.leader == self.address, now_ms, self._rest_ms)
        self.health.follow_quorum(is_private, in_force.was_reported, now_ms)
        self._log_health_events(now_ms)
        self._event_log.write(state.transitions, now_ms, replayed=not (self.consensus.ready or is_private))
        has_log = self.consensus.ready or self._resume(now_ms)
        self._log_awaited(status, is_waiting=not (has_log or status.quorum))
        in_force.advance(state, has_log)
        if not has_log or (not self.reconciler.attached and in_force.may_be_outdated):
            for feature in self.features:
                feature.advance(state, has_log=False)
            return
        self.reconciler.step(state, self.me.shared, in_force.base if is_private else None, now_ms)
        for feature in self.features:
            feature.advance(state)
        # Only one proposal runs at a time. Whatever happens meanwhile goes into the next one.
        if self._proposer.idle and (command := self._next_command(state, status, now_ms)):
            self._proposer.propose(command)

    def _log_health_events(self, now_ms: int) -> None:
        self._check_lines.settle(now_ms)
        self._refusal_lines.settle(now_ms)
        for event in self.health.take_events():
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
        awaited = sorted(set(self.me.members) - status.connected) if is_waiting else []
        if awaited and awaited != self._awaited:
            log.info(f"gale-lb waits for the other load balancers, and has no contact with {', '.join(awaited)} yet")
        self._awaited = awaited

    def _resume(self, now_ms: int) -> bool:
        """Return whether to continue from the stored log, like a load balancer that has lost its quorum."""
        status = self.consensus.status()
        if status.learner or status.outdated:  # Its stored log is gone, or is known to be wrong.
            self._resumed, self._waits_since_ms = False, now_ms
        if self._waits_since_ms is None or status.quorum or status.ignored:
            self._waits_since_ms = now_ms
        if self._resumes and not self._resumed and self.state.reference and now_ms - self._waits_since_ms >= LEADER_MS:
            self._resumed = True
            log.warning("no leader since the start: continuing from the stored log", generation=self.state.generation)
        # Once there is a leader, it has to catch up first, unless it has verdicts of its own to forward by.
        return self._resumed and (self.in_force.private is not None or not status.quorum)

    def _next_command(self, state: ClusterState, status: ConsensusStatus, now_ms: int) -> Command | None:
        """Return the next command to propose, if any. Housekeeping comes before this load balancer's health report."""
        offset_before_ms, self._clock_offset_ms = self._clock_offset_ms, None
        if status.quorum or status.stalled:
            self.conditions.clear(NO_QUORUM)
        else:
            self.conditions.report(NO_QUORUM)
        if not (status.can_commit or self.in_force.private):
            return None
        wall_ms, me = self.clock.wall_ms(), self.me.load_balancer
        leads = status.leader == me
        if leads or not status.quorum:
            self._clock_offset_ms = offset_ms = wall_ms - self.clock.monotonic_ms()
            if set_clock := correction(state, wall_ms, 0 if offset_before_ms is None else offset_ms - offset_before_ms):
                return set_clock
        if (stop_waiting := self._waits.due(state, wall_ms, now_ms)) and self.decides:
            return stop_waiting
        if not (status.can_commit and self.consensus.ready):
            return timed_proposal(state, wall_ms) or self.health.node_report(state, wall_ms, now_ms)
        logged = replace(self.consensus.state, nodes=state.nodes, bans=state.bans) if self.in_force.private else state
        housekeeping = next_proposal(
            logged, self.me, leads=leads, connected=status.connected, time_ms=wall_ms, secret=token_bytes(SECRET_BYTES)
        )
        if not self.in_force.accepts_decisions and isinstance(housekeeping, Automatic | None):
            return None
        # A learner cannot vote yet, and its announcement could put a list into force that counts it as a voter.
        if housekeeping and not status.learner:
            return housekeeping
        if state.ignored(me):
            return None
        return self.health.node_report(state, wall_ms, now_ms)

    def _decided(self, command: Command, outcome: Outcome) -> None:
        if isinstance(outcome, Rejected):
            log.warning("proposal rejected", command=type(command).__name__, reason=outcome.reason)
        elif isinstance(outcome, Applied) and isinstance(command, Report):
            self.health.refusals.update(command, outcome.refusals)
        self.wake()
