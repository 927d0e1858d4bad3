"""Provides the state that a load balancer acts on: the committed one, or without a quorum a private copy of it.

The rules are in gale/core/private_state.py. The copy is also used while commits wait for slow disks. If nothing
changes meanwhile, it then ends without a commit, which would only stall again.
"""

import asyncio
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from enum import Enum, auto
from math import inf

from gale.codec.verdicts import entries
from gale.contracts import Clock, Consensus, DataplaneControl
from gale.core.conditions import Condition
from gale.core.floating.claims import ServedClients
from gale.core.floating.link_check import ROUND_MS
from gale.core.floating.reach import Reach
from gale.core.floating.without_quorum import ASK_MS
from gale.core.health.verdict_reports import QUORUM, as_votes, verdict_report
from gale.core.private_state import (
    RECHECK_TIMEOUTS,
    Automatic,
    Handover,
    apply_alone,
    handover,
    outlasting_restart,
    private_copy,
    without_unused_choices,
)
from gale.core.replication.next_proposal import timed_proposal
from gale.core.state.cluster_state import ClusterState
from gale.core.state.commands import Barrier, Command, Noted, ReportVerdicts
from gale.core.state.outcome import Outcome
from gale.core.versions import VERDICTS_SINCE
from gale.errors import ConsensusError
from gale.lb.loop.feature import Feature
from gale.lb.loop.verdict_file import VerdictFile
from gale.runtime.pacing import REST_MAX_MS
from gale.runtime.runner import Run, in_slices, run_steps

ELECTION_MS = 1_000  # An election takes up to this long, so a shorter time without a quorum is normal.
REPORT_MS = 1_500
"""A load balancer that returns leaves this long for a survivor's report, so as not to decide on an outdated state."""
CLAIMS_S = 1.2 * ROUND_MS / 1_000  # Within this time, every peer that answers for an address has reported its claim.
PARTS_MAX = 1_000  # Servers may keep changing during a report. After so many commands, ordinary votes take over.
NOT_STORED = Condition(
    "disk", "its disk cannot be written, so its latest view of the servers would not survive a restart"
)


class Stage(Enum):
    """A Stage says what a load balancer acts on. The last three have a private state.

    An outage usually passes through those in their order, and ends in FOLLOWING. A slow disk skips ALONE, and another
    loss of the quorum leads from RETURNING back to STALLED.
    """

    STARTING = auto()  # It has proposed nothing yet, and may have the stored verdicts of the previous gale-lb.
    FOLLOWING = auto()  # It acts on the committed state.
    STALLED = auto()  # The log cannot commit, but the quorum does not count as lost yet.
    ALONE = auto()  # The private state has recorded the loss of the quorum.
    RETURNING = auto()  # It has caught up with the log, and is about to report or discard its verdicts.


class StateInForce(Feature):
    """StateInForce makes the private state, applies proposals to it, and hands it over when the quorum is back.

    It calls `changed` whenever the private state has changed. `served_addresses` returns the floating addresses that
    this load balancer answers for, and `peer_reaches` the recent reports of a state's other load balancers.
    """

    name = "consensus"

    def __init__(
        self,
        me: str,
        consensus: Consensus,
        dataplane: DataplaneControl,
        clock: Clock,
        changed: Callable[[], None],
        file: VerdictFile | None,
        served_addresses: Callable[[], Collection[str]],
        peer_reaches: Callable[[ClusterState], Mapping[str, Reach]],
    ) -> None:
        super().__init__(clock)
        self._me, self._consensus, self._changed, self._file = me, consensus, changed, file
        self._dataplane = dataplane
        self._served_addresses, self._peer_reaches = served_addresses, peer_reaches
        self._stage = Stage.STARTING
        self.private: ClusterState | None = None
        self.base = ClusterState()  # the newest committed state that the private one includes
        self.was_reported = False  # The log has taken over the verdicts of the last private state.
        self.clients = ServedClients()
        self._before = self.base  # the committed state from when the quorum was lost
        self._stored: ReportVerdicts | None = None  # what the previous gale-lb has left in the file
        self._lock = asyncio.Lock()  # A change of a large private state takes several turns of the event loop.
        self._quorum_ms: int | None = None  # when there was a quorum last
        self._began_ms = self._returned_ms = 0  # when the private state was made, and when RETURNING began
        self._had_clients = False  # It has served a real client by the private state.
        self._sent = list[Command]()  # what the log has got while RETURNING, without the times
        self._answered_ms = -inf  # when it last answered for a floating address
        self._hold_down_until_ms = -inf  # See REPORT_MS.
        self._proposal_timeouts = set[asyncio.Timeout]()  # one for each proposal that is on its way to the log
        self._served: Collection[str] = ()  # the floating addresses that need no further event
        self.add_job(self._sample_clients, 0)
        self.add_job(self._follow_quorum, 0)
        self.add_job(self._hand_over_if_due, 0)
        self._saving = self.add_job(self._save, None, kind=NOT_STORED, retry_s=2.0)

    @property
    def state(self) -> ClusterState:
        return self.private or self._consensus.state

    @property
    def is_due(self) -> bool:
        """Return whether a private state is needed, and has yet to be made."""
        status = self._consensus.status()
        if self.private or self._me not in self._consensus.state.load_balancers or status.can_commit:
            return False
        return status.stalled or self._lacks_quorum

    @property
    def may_be_outdated(self) -> bool:
        """Return whether stored verdicts may be newer. Those of others matter if clients may stay on a backup."""
        is_early = not self.private and self._clock.monotonic_ms() < self._hold_down_until_ms
        return self.is_due or (is_early and any(choice.member for choice in self.state.choices.values()))

    @property
    def _lacks_quorum(self) -> bool:
        return self._quorum_ms is None or self._clock.monotonic_ms() - self._quorum_ms >= ELECTION_MS

    @property
    def accepts_decisions(self) -> bool:
        """Return whether automatic decisions should be proposed now."""
        if self.private:
            return True
        return self._clock.monotonic_ms() >= self._hold_down_until_ms and self._consensus.status().quorum

    def load(self) -> None:
        """Read the file. Call it after the stored log has been applied, and before anything newer arrives."""
        stored = self._file.read(self._consensus.state) if self._file else None
        self._stored = stored if stored and stored.load_balancer == self._me else None
        self._before = self._consensus.state
        if len(self._consensus.state.members) > 1:
            self._hold_down_until_ms = inf

    async def propose(self, command: Command) -> Outcome:
        """Apply an automatic decision to the private state if there is one. Everything else goes to the log."""
        outcome = await self._apply(command) if isinstance(command, Automatic) else None
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as wait:
                self._proposal_timeouts.add(wait)
                try:
                    return outcome or await self._consensus.propose(command)
                finally:
                    self._proposal_timeouts.discard(wait)
                    del wait  # It refers to this task, whose error is reported only when the task is freed.
        raise ConsensusError("the log is waiting for a slow disk")

    async def _apply(self, command: Command) -> Outcome | None:
        async with self._lock:
            if not self.private:
                return None
            private, outcome = await run_steps(apply_alone(self.private, self._me, command))
            self._set(private, self.base)
            return outcome

    async def _record(self, subject: str, before: str, after: str, cause: str) -> None:
        await self._apply(Noted(self._clock.wall_ms(), subject, before, after, cause))

    def _set(self, private: ClusterState | None, base: ClusterState) -> None:
        self.private, self.base = private, base
        self._stage = self._stage if private else Stage.FOLLOWING
        self._saving.request()
        self._changed()

    async def _save(self) -> None:
        base = self.base
        private = self.private and without_unused_choices(self.private, base, self._had_clients)
        if self._file:
            report = await run_steps(verdict_report(private, base, base, self._me)) if private else None
            await self._file.write(report, base)

    def _sample_clients(self) -> None:
        now_ms = self._clock.monotonic_ms()
        if now_ms - self.clients.sampled_ms >= (REST_MAX_MS if self._consensus.status().quorum else ASK_MS):
            self.clients.record(self._dataplane.inspection.verdicts(), now_ms)
        if self.private and not self._had_clients and self.clients.last_ms >= self._began_ms:
            self._had_clients = True
            self._saving.request()

    def _follow_quorum(self) -> Run:
        status = self._consensus.status()
        if status.quorum or status.stalled:
            self._quorum_ms = self._clock.monotonic_ms()
            self._hold_down_until_ms = min(self._hold_down_until_ms, self._quorum_ms + REPORT_MS)
        elif self._stage is Stage.RETURNING:
            self._stage = Stage.STALLED
        while self._proposal_timeouts and self.private and status.stalled:  # Later verdicts must not wait behind these.
            self._proposal_timeouts.pop().reschedule(0)
        if self.private and self._served_addresses():
            self._answered_ms = self._clock.monotonic_ms()
        return self._follow() if self.private else self._begin() if self.is_due else None

    async def _begin(self) -> None:
        me, committed = self._me, self._consensus.state
        self._before, self.was_reported = committed, False
        self._served = [name for name, floating in committed.floating.items() if floating.holder == me]
        stored = self._stored or ReportVerdicts(0, me)
        self._began_ms, self._had_clients = self._clock.monotonic_ms(), bool(stored.choices)
        async with self._lock:
            self._set(await run_steps(private_copy(committed, stored)), committed)
        self._stage, self._stored = Stage.STALLED, None
        await self._record_loss()

    async def _record_loss(self) -> None:
        if self._stage is not Stage.STALLED or not self._lacks_quorum:
            return
        me, committed, self._stage = self._me, self._consensus.state, Stage.ALONE
        missing = ", ".join(sorted(set(committed.members) - self._consensus.status().connected)) or "a leader"
        how = "has started without" if self._quorum_ms is None else "cannot reach"
        await self._record(QUORUM, "present", "lost", f"{me} {how} {missing}, and judges the servers alone")

    async def _follow(self) -> None:
        """Include new commits, and record the floating addresses that were taken over."""
        await self._record_loss()
        await self._rebase()
        served, self._served = self._served, {*self._served, *self._served_addresses()}
        for name in sorted(self._served.difference(served)) if not self._consensus.status().quorum else ():
            await self._record(f"address {name}", "unanswered", f"served by {self._me}", "there is no quorum")

    async def _rebase(self) -> None:
        async with self._lock:
            private, committed = self.private, self._consensus.state
            if private and self._me not in committed.load_balancers:
                self._set(None, committed)
            elif private and committed is not self.base:
                report = await run_steps(verdict_report(private, self.base, committed, self._me))
                self._set(await run_steps(private_copy(committed, report)), committed)

    def _hand_over_if_due(self) -> Run:
        is_wanted = self.private or (self._stage is Stage.STARTING and len(self._consensus.state.members) > 1)
        return self._hand_over() if is_wanted and self._consensus.status().can_commit else None

    async def _hand_over(self) -> None:
        """Catch up with the log, and report or discard the private state. The next step continues what is left."""
        with suppress(ConsensusError):
            if self._stage is not Stage.RETURNING:
                await self._catch_up()
            while self.private and (commands := await self._report_or_end()):
                for command in commands:
                    await self._consensus.propose(command)
                    self._sent.append(replace(command, time_ms=0))

    async def _catch_up(self) -> None:
        """Learn what the log has, and give it what the previous gale-lb has stored. Raises ConsensusError."""
        if self._stage is not Stage.STALLED:
            await self._consensus.propose(Barrier(0))  # After a start, this also shows that it has judged no servers.
        if (stored := self._stored) and not self._consensus.state.why_unsupported(VERDICTS_SINCE):
            await asyncio.sleep(CLAIMS_S if stored.choices else 0)
            peers = self._peer_reaches(self.state).values()
            for part in entries(outlasting_restart(stored, self._before, self._consensus.state, peers)):
                await self._consensus.propose(part)
        before, self._stage = self._stage, Stage.RETURNING if self.private else Stage.FOLLOWING
        self._returned_ms, self._stored = self._clock.monotonic_ms(), None
        self._sent.clear()
        self._saving.request()
        if before is Stage.ALONE:
            await self._record(QUORUM, "lost", "present", f"{self._me} follows the cluster's decisions again")
        elif self.private and self.private.last_event > self.base.last_event:
            await self._record(QUORUM, "stalled", "present", f"{self._me} judged the servers alone meanwhile")

    async def _report_or_end(self) -> list[Command]:
        """Return what the log has to learn now. If it needs nothing more, end the private state."""
        await self._rebase()
        async with self._lock:
            private, committed, now_ms = self.private, self.base, self._clock.monotonic_ms()
            if not private or self._stage is not Stage.RETURNING or self._consensus.status().stalled:
                return []
            quorum_for_ms = now_ms - self._returned_ms
            served = (
                self._served_addresses()
            )  # A holder leaves its lease unused while it waits for another one's claim.
            own = {name: held for name, held in committed.floating.items() if name in served}
            decision = handover(
                private,
                self._before,
                committed,
                self._me,
                had_clients=self._had_clients,
                answered_ago_ms=now_ms - self._answered_ms,
                leased={name for name, held in own.items() if self._consensus.leases.until_ms(held.index) > now_ms},
                connected=self._consensus.status().connected,
                quorum_for_ms=quorum_for_ms,
            )
            if decision is Handover.WAIT:
                return []
            if decision is Handover.REPORT and len(self._sent) < PARTS_MAX:
                private = without_unused_choices(private, self._before, self._had_clients)
                report = await run_steps(verdict_report(private, self.base, committed, self._me))
                is_older = committed.why_unsupported(VERDICTS_SINCE)
                wanted = [timed_proposal(committed, report.time_ms), *as_votes(report)] if is_older else entries(report)
                unsent = [
                    part async for part in in_slices(wanted) if part and replace(part, time_ms=0) not in self._sent
                ]
                # An older version takes only votes, so the others need time to come to the same result.
                is_early = quorum_for_ms < RECHECK_TIMEOUTS * committed.shared.health.checks_timeout_ms
                if unsent or (is_older and is_early and report.nodes):
                    return unsent
            self.was_reported = decision is Handover.REPORT
            self._hold_down_until_ms = now_ms + (0 if self.was_reported else REPORT_MS)
            self._set(None, committed)
            return []
