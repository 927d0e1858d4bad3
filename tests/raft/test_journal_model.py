"""Compares the journal with a plain list, on a disk that loses power, fills up and fails to sync."""

import random
from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

import pytest
import structlog
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from gale.raft.disk import DiskError
from gale.raft.journal import Journal
from gale.raft.journal_format import Entry
from tests.sim.disk import Drive, SimDisk

pytestmark = pytest.mark.thorough("it tries many generated examples")


class JournalMachine(RuleBasedStateMachine):
    """A JournalMachine keeps a model beside the journal: the entries, how many are synced, and the stored meta."""

    @initialize(first=st.integers(1, 1000))
    def begin(self, first: int) -> None:
        self.drive = Drive(random.Random(1))
        self.disk = SimDisk(self.drive, "/state")
        self.journal = Journal(self.disk)
        self.first = first
        self.entries: list[Entry] = []
        self.promised = 0
        self.term = 0
        self.vote: str | None = None
        self.stored: tuple[int, str | None] = (0, None)
        self.commits = {1}

    @contextmanager
    def attempt(self) -> Iterator[None]:
        """Run a step that changes the model only if the disk accepts it. A refusal requires an unhealthy disk."""
        try:
            yield
        except DiskError:
            assert not self.journal.healthy

    @rule(command=st.binary(max_size=1500), term_more=st.integers(0, 1))
    def add(self, command: bytes, term_more: int) -> None:
        index = self.entries[-1][1] + 1 if self.entries else self.first
        term = min(self.term, (self.entries[-1][2] if self.entries else 0) + term_more)
        with self.attempt():
            self.journal.add(command, index, term)
            self.stored = (self.term, self.vote)
            self.entries.append((command, index, term))

    @rule()
    def barrier(self) -> None:
        with self.attempt():
            self.journal.barrier()
            self.stored = (self.term, self.vote)
            self.promised = len(self.entries)

    @rule(back=st.integers(0, 4))
    def delete_from(self, back: int) -> None:
        position = max(0, len(self.entries) - back)
        with self.attempt():
            self.promised = min(self.promised, position)
            self.journal.deleteEntriesFrom(position)
            if back and self.entries:
                self.promised = position
            del self.entries[position:]

    @rule(position=st.integers(0, 6))
    def delete_to(self, position: int) -> None:
        with self.attempt():
            self.journal.deleteEntriesTo(position)
            if position:
                del self.entries[:position]
                self.promised = len(self.entries)

    @rule(first=st.integers(1, 1000))
    def clear(self, first: int) -> None:
        with self.attempt():
            self.journal.clear()
            self.entries, self.promised, self.first = [], 0, first

    @rule(more=st.integers(0, 2), vote=st.none() | st.sampled_from(["10.0.0.1:1", "10.0.0.2:1"]))
    def set_term(self, more: int, vote: str | None) -> None:
        self.term, self.vote = self.term + more, vote
        with self.attempt():
            self.journal.setCurrentTerm(self.term, vote)
            self.stored = (self.term, self.vote)

    @precondition(lambda self: self.entries)
    @rule(back=st.integers(0, 4))
    def commit(self, back: int) -> None:
        position = max(0, len(self.entries) - 1 - back)
        with self.attempt():
            self.journal.setRaftCommitIndex(self.entries[position][1])
            self.commits.add(self.entries[position][1])

    @rule()
    def second(self) -> None:
        was_to_break = self.drive.breaks
        self.journal.onOneSecondTimer()
        if not self.drive.full and not self.disk.sync_failed and self.drive.breaks == was_to_break:
            assert self.journal.healthy
            self.stored = (self.term, self.vote)

    @rule(full=st.booleans())
    def fill(self, full: bool) -> None:
        self.drive.full = full

    @rule()
    def break_the_next_sync(self) -> None:
        self.drive.breaks = True

    @rule()
    def kill(self) -> None:
        """Kill the process. Its writes are still in the page cache, but a meta that the disk refused may be gone."""
        self.reopen()

    @rule(rng=st.randoms(use_true_random=False))
    def cut_power(self, rng: random.Random) -> None:
        with mock.patch.object(self.drive, "rng", rng):
            self.drive.cut_power()
        self.reopen()

    def reopen(self) -> None:
        self.drive.full = self.drive.breaks = False
        self.disk = SimDisk(self.drive, "/state")
        before = self.entries
        with structlog.testing.capture_logs():
            self.journal = Journal(self.disk)
        self.entries = self.journal[:]
        assert self.entries == before[: len(self.entries)]
        assert len(self.entries) >= self.promised
        self.promised = len(self.entries)
        self.term, self.vote = self.stored
        self.commits.add(self.journal.getRaftCommitIndex())

    @invariant()
    def it_equals_the_model(self) -> None:
        assert self.journal[:] == self.entries
        assert len(self.journal) == len(self.entries)
        assert self.journal[1:3] == self.entries[1:3]
        assert (self.journal.getCurrentTerm(), self.journal.getVotedForNodeId()) == (self.term, self.vote)
        commit = self.journal.getRaftCommitIndex()
        if self.entries:
            assert self.journal[-1] == self.entries[-1]
            assert self.entries[0][1] <= commit <= self.entries[-1][1]
        assert commit in self.commits or commit in (1, *(index for _, index, _ in self.entries[:1] + self.entries[-1:]))


TestModel = JournalMachine.TestCase
TestModel.settings = settings(max_examples=150, stateful_step_count=40, deadline=None)


def test_a_start_syncs_what_was_only_in_the_page_cache() -> None:
    drive = Drive(random.Random(1))
    journal = Journal(SimDisk(drive, "/state"))
    journal.add(b"command", 1, 0)
    drive.breaks = True
    with pytest.raises(DiskError):
        journal.barrier()
    assert Journal(SimDisk(drive, "/state"))[:] == [(b"command", 1, 0)]
    drive.cut_power()
    assert Journal(SimDisk(drive, "/state"))[:] == [(b"command", 1, 0)]
