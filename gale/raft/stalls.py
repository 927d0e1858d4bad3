"""Finds out whether commits are waiting for slow disks.

Followers report their own disks in their heartbeats. The leader decides, and announces the result in its own.
"""

from gale.raft.leases import RaftLeases
from gale.raft.replica import Replica
from gale.types import Stall

STALLED_S = 0.7
"""A disk has stalled if a write takes this long, queueing included. A claim for an address can wait no longer."""
RESIGN_S = 5.0  # A leader whose write takes this long steps down, if the others can commit without it.
TRY_S = 3.0  # The followers try their own disks before that.


class Stalls:
    """Stalls follows one replica. `level` is the cluster's Stall, which began at `since_s`."""

    def __init__(self, replica: Replica, leases: RaftLeases) -> None:
        self._replica = replica
        self._leases = leases
        self.level: int = Stall.NONE
        self.since_s = self._tried_s = 0.0
        self._awaited = 0  # The stall lasts until this entry is applied, although it waits for one disk after another.

    def tick(self) -> None:
        replica, transport = self._replica, self._replica.transport
        delay_s = replica.journal.writes.delay_s
        if not self.level:
            self.since_s, self._awaited = replica.now_s, 0
        if replica.leads:
            self.level = transport.stall = self._decide(delay_s)
            return
        self.level = transport.stall_of(replica.leader())
        transport.stall = Stall.COMMITS if delay_s >= STALLED_S else Stall.NONE
        # A stalled leader sends no entries, but has to know whether this disk is any better than its own.
        if self.since_s + TRY_S <= replica.now_s and self._tried_s < self.since_s:
            self._tried_s = replica.now_s
            replica.journal.try_disk()

    def _decide(self, delay_s: float) -> int:
        replica = self._replica
        if replica.commit_index < replica.logged_index:
            stalled = set(filter(replica.transport.stall_of, replica.connected()))
            working = replica.replied_within(STALLED_S) - stalled
            if delay_s >= STALLED_S or (stalled and not replica.has_majority(working)):
                self._awaited = replica.logged_index
            lasted_s = min(replica.journal.writes.waiting_s, replica.now_s - self.since_s)
            if lasted_s >= RESIGN_S and replica.decide_without_me(working):
                replica.step_down()
        if replica.applied_index < self._awaited:
            return max(self.level, Stall.ADDRESSES if self._leases.needs_commit else Stall.COMMITS)
        if self.level == Stall.ADDRESSES:
            self._leases.restart_timers()
        return Stall.NONE
