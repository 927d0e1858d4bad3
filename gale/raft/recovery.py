"""Notices when a replica cannot write its disk or has diverged, and replaces a state that is wrong or obsolete.

The replaced state is first saved as a backup in the state directory, because it may be the only copy of some changes.
That is left out if a temporary recovery is known to have kept all of them.
"""

from functools import partial

import structlog

import gale
from gale.contracts import Clock
from gale.core.backup import Origin
from gale.core.cluster.lost_majority import has_all_of
from gale.core.conditions import Condition, Severity
from gale.core.replication.divergence import contradicting_majority
from gale.core.state.cluster_state import ClusterState
from gale.core.steps import Steps
from gale.raft.append_entries import term_at
from gale.raft.disk import Disk
from gale.raft.replica import APPLY_S, Replica, ReplicaCodec
from gale.runtime.conditions import ConditionTracker
from gale.runtime.files import dated_name
from gale.runtime.runner import run_slice

log = structlog.get_logger()

DISK_QUIET_S = 3.0  # The disk counts as working after so long without an error. One small write may succeed in between.
SLOW_S = 1.0  # A disk that takes this long for a write is reported.
RETRY_S = 2.0
REPLACEMENTS_MAX = 3  # since the start; a replica that keeps diverging has a fault that this does not repair

DIVERGED = Condition("diverged", event="this load balancer's state has diverged", log_changes=False)
TWO_LEADERS = Condition(
    "two_leaders", event="the cluster has split", cleared_event="there is no second leader any more", log_changes=False
)
PEER_DIVERGED = Condition("peer diverged", severity=Severity.NOTICE)
LOG_FAILS = Condition(
    "disk",
    event="the log cannot be written to the disk: this load balancer follows no changes, but goes on forwarding",
    cleared_event="the replicated log works again",
    log_changes=False,
)
SLOW_DISK = Condition("slow_disk", log_changes=False, cleared_event="the disk is no longer slow")


class Recovery:
    """Recovery watches one replica. Its public texts are empty while nothing is wrong."""

    def __init__(self, replica: Replica, disk: Disk, codec: ReplicaCodec, clock: Clock) -> None:
        self._replica = replica
        self._disk = disk
        self._codec = codec
        self._clock = clock
        self._me = str(replica.selfNode.id)
        self._work: Steps[None] | None = None
        self._retry_s = 0.0
        self._log_fails = False
        self._conditions = ConditionTracker()
        self.former: ClusterState | None = None  # the replaced state, which is served until the new one is complete
        self.replacements = 0
        self.disk = ""  # why it cannot write its disk
        self.slow_disk = ""  # how slow its disk is
        self._slowest_s = self._slow_until_s = 0.0
        self.diverged = ""  # how its state differs from that of its peers
        self.outdated = ""  # why clients are better served by the other load balancers
        self.two_leaders = ""  # who leads beside its own leader
        self._obsolete = ""  # why `former` was obsolete

    def recover(self) -> None:
        """Take the next steps of a replacement, if one is due. Raises DiskError."""
        replica = self._replica
        if self.former and replica.caught_up:
            log.info("this load balancer has the same state as the others again", index=replica.applied_index)
            self.former, self._obsolete = None, ""
            self.replacements += 1
        is_due = replica.obsolete or (self.replacements < REPLACEMENTS_MAX and self._outvoted_by())
        if self._work is None and is_due and replica.now_s >= self._retry_s:
            self._work = self._replacing()
            self._retry_s = replica.now_s + RETRY_S
        work, self._work = self._work, None  # An error abandons the replacement.
        if work and not run_slice(work, APPLY_S, lambda: replica.now_s).finished:
            self._work = work

    def _outvoted_by(self) -> frozenset[str]:
        """Return the peers that form a majority against this replica's state, or an empty set."""
        comparison = self._replica.comparison
        if not comparison.differing:
            return frozenset()
        if self._replica.lacks_roster:  # It cannot know who the majority is, but they have committed more than it has.
            return frozenset(comparison.differing)
        differing = {peer: comparison.reports[peer] for peer in comparison.differing if peer in comparison.reports}
        return contradicting_majority(differing, self._replica.decide_without_me)

    def _loses_nothing_to(self, birth: str) -> bool:
        """Return whether the log with this name has all committed entries. Half of a pair commits none by itself."""
        replica = self._replica
        index = replica.applied_index if len(replica.state.members) == 2 and not replica.alone else replica.logged_index
        return has_all_of(birth, replica.state.birth, (term_at(replica, index) or replica.term, index))

    def _replacing(self) -> Steps[None]:
        """Save the state as a backup, and then drop it, unless the majority has come to agree in the meantime."""
        replica = self._replica
        state, origin = replica.state, Origin(self._clock.wall_ms(), self._me, gale.__version__)
        if replica.obsolete and self._loses_nothing_to(replica.obsolete[1].birth):
            self._obsolete = replica.obsolete[0]
            log.info("this load balancer copies the log of those that continued without it", reason=self._obsolete)
            replica.start_over()
            self.former = self.former or state
            return
        name = dated_name("replaced", origin.time_ms)
        # An obsolete log is not applied any further after a start, although its last entries may have been committed.
        saved = (yield from replica.state_after_log()) if replica.obsolete else state
        content = yield from self._codec.pack_backup(saved, origin)
        if not ((majority := self._outvoted_by()) or replica.obsolete):
            return
        backup = self._save(name, content) if saved.reference else "none, because it had no state"
        if replica.obsolete:
            self._obsolete = replica.obsolete[0]
            log.error(
                "this load balancer's log is obsolete: it keeps a backup, and starts over without a log",
                reason=self._obsolete,
                backup=backup,
            )
        else:
            log.error(
                "this load balancer's state has diverged from the majority's: it keeps a backup, and takes their state",
                majority=", ".join(sorted(majority)),
                reason=replica.comparison.differing[min(majority)],
                backup=backup,
            )
        replica.start_over()
        self.former = self.former or state

    def _save(self, name: str, content: bytes) -> str:
        """Write a file to the state directory before anything else changes there, and return its path."""
        self._disk.writes.submit(partial(self._disk.replace, name, content))
        return str(self._disk.path / name)

    def update_status(self) -> None:
        """Bring the texts up to date, and log each fault when it begins and ends."""
        replica, leader = self._replica, self._replica.leader()
        self._update_disk_status()
        differing, rival = replica.comparison.differing, replica.comparison.other_leader
        self.diverged = self.two_leaders = ""
        self.outdated = replica.obsolete[0] if replica.obsolete else self._obsolete
        if not (differing or rival or self._log_fails or any(self._conditions)):  # This is so in almost every tick.
            return
        if rival:
            self.two_leaders = (
                f"there are two leaders, {leader} and {rival}, and both may answer for the same addresses: follow"
                " docs/RECOVERY.md#two-leaders"
            )
        self._conditions.report(TWO_LEADERS.because(self.two_leaders))
        # The majority is not at fault when a peer differs from it. That peer reports the problem itself.
        agreeing = replica.comparison.reports.keys() - differing.keys()
        in_majority = bool(differing) and replica.has_majority(agreeing)
        if differing and not in_majority:
            self.diverged = (
                f"its state differs from that of {', '.join(sorted(differing))}: {differing[min(differing)]}"
            )
        peers = ", ".join(sorted(differing))
        self._conditions.report_all(DIVERGED, [DIVERGED.because(self.diverged, subject=peers)])
        of_peers = "another load balancer's state has diverged" if in_majority else ""
        self._conditions.report_all(
            PEER_DIVERGED, [PEER_DIVERGED.because(of_peers, subject=peers, load_balancer=peers)]
        )
        # It counts as outdated only if another load balancer does better. Otherwise clients would find none at all.
        if self._log_fails and leader not in (None, self._me):
            self.outdated = self.disk
        elif self.diverged and (leader in differing or self._outvoted_by()):
            self.outdated = self.diverged

    def _update_disk_status(self) -> None:
        replica = self._replica
        error, at_s = replica.disk_error or ("", 0.0)
        if replica.now_s - at_s > DISK_QUIET_S:
            error = ""
        error = error or ("" if self._disk.healthy else self._disk.failure)
        self._conditions.report(LOG_FAILS.because(error))
        self._log_fails = bool(error)
        reason = error or replica.snapshot_failure
        self.disk = f"its disk cannot be written: {reason}" if reason else ""
        if (waiting_s := self._disk.writes.waiting_s) >= SLOW_S:
            self._slowest_s, self._slow_until_s = max(self._slowest_s, waiting_s), replica.now_s + DISK_QUIET_S
            self.slow_disk = f"its disk is slow: a write to {self._disk.path} has taken {self._slowest_s:.0f} s or more"
            self._conditions.report(SLOW_DISK.because(self.slow_disk, longest_write_s=f"{self._slowest_s:.1f}"))
        elif self.slow_disk and replica.now_s >= self._slow_until_s:
            self.slow_disk, self._slowest_s = "", 0.0
            self._conditions.clear(SLOW_DISK)
