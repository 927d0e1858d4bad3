"""Tests on one replica that a crash during a compaction loses nothing, and that entries are applied in steps."""

from itertools import pairwise
from pathlib import Path
from unittest.mock import Mock

import pytest

from gale.codec.log import LogCodec
from gale.core.cluster.handshake import Hello
from gale.core.state.cluster_state import ClusterState
from gale.core.state.commands import Command, Proposal, ProposalId
from gale.raft.disk import Disk
from gale.raft.replica import Replica
from gale.runtime.log import Refusals
from tests.raft.disks import dying_at
from tests.raft.trio import SHARED, announce, passed

ME = "10.0.0.1:9090"
MORE = 4


class SynchronousReplica(Replica):
    """A SynchronousReplica has no event loop and no thread for writes, so each tick ends a batch of them itself."""

    def tick(self) -> None:
        self.journal.barrier()
        self.journal.durable = self.journal[-1][1:]
        super().tick()


def started(directory: Path) -> Replica:
    hello, no_peers = Hello(ME, (ME,), SHARED), Mock(unheard_strangers=frozenset())
    replica = SynchronousReplica(hello, Disk(directory), LogCodec(), no_peers, Refusals("refused"), lambda: None)
    for _ in range(1_000):
        replica.tick()
        if replica.leads and replica.isReady():
            return replica
        replica._SyncObj__raftElectionDeadline = 0.0
    raise AssertionError("it does not lead")


def propose(replica: Replica, sequence: int, command: Command) -> None:
    ended: list[object] = []
    replica.submit(Proposal(ProposalId(ME, 1, sequence), command), lambda outcome, reason: ended.append(outcome))
    while not ended:
        replica.tick()


def filled(directory: Path) -> Replica:
    replica = started(directory)
    propose(replica, 1, announce(ME))
    for number in range(2, 2 + MORE):
        propose(replica, number, passed(ME, f"n{number}", number))
    return replica


def compact(replica: Replica) -> None:
    """Take a snapshot, and remove the entries that it covers from the journal."""
    replica.forceLogCompaction()
    for _ in range(20):
        replica.tick()


def abandoned(replica: Replica) -> ClusterState:
    """Close a replica as if its process were killed, and return its last state."""
    state = replica.state
    replica.journal._disk.close()
    return state


@pytest.mark.thorough("it tries every position of a fault")
def test_death_at_every_step_of_a_compaction_loses_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    replica = filled(tmp_path / "counted")
    with dying_at(None, monkeypatch) as made:
        compact(replica)
    expected = abandoned(replica)
    assert (tmp_path / "counted" / "snapshot").exists()
    assert {"open", "pwrite", "fdatasync", "rename", "fsync"} <= set(made)
    for step in range(len(made)):
        directory = tmp_path / str(step)
        replica = filled(directory)
        with dying_at(step, monkeypatch):
            compact(replica)
        abandoned(replica)
        again = started(directory)
        assert again.state == expected, f"died at step {step}, {made[step]}"
        propose(again, 100, passed(ME, "later", 99))
        compact(again)
        after = abandoned(again)
        assert started(directory).state == after


def test_entries_that_are_committed_together_are_applied_one_per_tick(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Other tasks get a turn between entries that take long, which here all of them do."""
    replica, ended = filled(tmp_path), list[object]()
    monkeypatch.setattr("gale.raft.replica.APPLY_S", 0.0)
    for number in range(10, 20):
        proposal = Proposal(ProposalId(ME, 1, number), passed(ME, f"n{number}", number))
        replica.submit(proposal, lambda outcome, reason: ended.append(outcome))
    applied = [replica.applied_index]
    while len(ended) < 10:
        replica.tick()
        applied.append(replica.applied_index)
    assert max(after - before for before, after in pairwise(applied)) == 1
    assert not replica.behind
    replica.journal._disk.close()
    with monkeypatch.context() as patched:
        patched.setattr("gale.raft.replica.APPLY_S", 10.0)
        assert started(tmp_path).state == replica.state
