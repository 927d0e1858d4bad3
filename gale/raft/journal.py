"""Stores the Raft log on the disk: the entries in the file `journal`, and term, vote and commit index in `meta`.

No message may be sent that a power cut could make untrue, and no entry may be applied that a power cut could undo. In
a running replica, the methods only queue their writes (write_queue.py), and every batch of writes ends with a
`barrier`. The transport holds messages back until then, and a leader commits nothing beyond `durable`.

At the start and at the end, the methods write at once. A failed write then raises DiskError and leaves the journal as
it was.
"""

import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import overload

import pysyncobj.journal
import structlog

from gale.raft.disk import Disk, DiskError
from gale.raft.journal_format import (
    SALT_BYTES,
    Entry,
    Meta,
    damaged,
    decode_meta,
    encode_meta,
    journal,
    record,
    recover,
    sync_mark,
)

log = structlog.get_logger()

JOURNAL = "journal"
META = "meta"


class Journal(pysyncobj.journal.Journal):
    """A Journal replaces the library's journal, whose method names it keeps. It owns its disk, and closes it.

    The constructor raises HostError if the files are damaged or cannot be read.
    """

    def __init__(self, disk: Disk) -> None:
        self._entries: list[Entry] = []
        self._offsets: list[int] = []  # where each entry's record begins
        self._salt = b""
        self._end = 0  # where the next record begins
        self._synced = 0  # the offset up to which the file is on the disk
        self._dirty = False
        self._closed = False
        # These are the values in memory, in the latest write, and in the latest write that was not optional.
        self._meta = self._stored = self._required = Meta()
        self.writes_before_proposals = 0  # After so many writes, the epoch and the learner's flag are on the disk.
        self._disk = disk
        self.writes = disk.writes
        self.durable = self._in_batch = (0, 0)  # the index and the term of the last entry on the disk, or on its way
        try:
            self._recover()
        except BaseException:
            self._disk.close()
            raise

    @property
    def healthy(self) -> bool:
        """Return False after a failed write until one succeeds, and forever after a failed sync."""
        return self._disk.healthy

    def write_in_background(self, written: Callable[[], None]) -> None:
        """Queue all further writes, and call `written` after each batch. Raises DiskError."""

        def before_batch() -> None:
            with suppress(DiskError):  # After a failed sync, the batch fails too.
                self.barrier()
            self._in_batch = self._entries[-1][1:]

        def after_batch() -> None:
            self.durable = self.durable if self.writes.error else self._in_batch
            written()

        self.barrier()
        self.writes.before_batch, self.writes.after_batch, self.writes.in_background = before_batch, after_batch, True

    def raise_if_failing(self) -> None:
        """Raise DiskError while no further write can reach the disk."""
        self._disk.raise_if_sync_failed()
        self.writes.raise_if_failing()

    def add(self, command: bytes, idx: int, term: int) -> None:
        """Append an entry. The next `barrier` syncs it. Raises ValueError if it does not follow the last one."""
        if idx < 1 or term > self._meta.term or (self._entries and not self._follows(idx, term)):
            raise ValueError(f"entry {idx} of term {term} cannot follow here")
        self._store_vote_if_changed()
        offset = self._end
        self._append(record(self._salt, (command, idx, term), self._synced))
        self._dirty = True
        self._entries.append((command, idx, term))
        self._offsets.append(offset)

    def barrier(self) -> None:
        """Sync all entries, the term and the vote, before any later write. Raises DiskError."""
        self._disk.raise_if_sync_failed()
        self._store_vote_if_changed()
        if self._dirty:
            self.writes.submit(partial(self._disk.sync, JOURNAL))
            self._mark_synced()

    def clear(self) -> None:
        self._rewrite([])

    def start_over(self, first: Entry) -> None:
        """Replace all entries by this one."""
        self._rewrite([first])
        self._meta = replace(self._meta, commit=first[1])

    def deleteEntriesFrom(self, entryFrom: int) -> None:
        """Delete the entries from this position (not index) on."""
        if entryFrom >= len(self._entries):
            return
        # Sync at once. Otherwise deleted records could survive a crash behind newer ones, and look like damage.
        end = self._offsets[entryFrom]
        self.writes.submit(partial(self._disk.truncate, JOURNAL, end))
        self.writes.submit(partial(self._disk.sync, JOURNAL))
        del self._entries[entryFrom:], self._offsets[entryFrom:]
        self._end = end
        self._mark_synced()

    def deleteEntriesTo(self, entryTo: int) -> None:
        """Delete the entries before this position (not index)."""
        if entryTo > 0:
            self._rewrite(self._entries[entryTo:])

    @overload
    def __getitem__(self, item: int) -> Entry: ...
    @overload
    def __getitem__(self, item: slice) -> list[Entry]: ...
    def __getitem__(self, item: int | slice) -> Entry | list[Entry]:
        return self._entries[item]

    def __len__(self) -> int:
        return len(self._entries)

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:
        self._disk.raise_if_sync_failed()
        self._meta = replace(self._meta, commit=raftCommitIndex)

    def getRaftCommitIndex(self) -> int:
        """Return the commit index, limited to the existing entries. The stored one can be older, or newer after
        `clear`.
        """
        if not self._entries:
            return 1
        return max(self._entries[0][1], min(self._meta.commit, self._entries[-1][1]))

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:
        """Store the term and the vote. If that fails, `add` and `barrier` try again first, and nothing is sent."""
        self._meta = replace(self._meta, term=term, vote=votedForNodeId)
        self._store_meta()

    def getCurrentTerm(self) -> int:
        return self._meta.term

    def getVotedForNodeId(self) -> str | None:
        return self._meta.vote

    @property
    def learner(self) -> bool:
        """Return whether this replica receives the log without voting, because it is new or has lost its log."""
        return self._meta.learner

    def start_epoch(self, least: int) -> int:
        """Store and return a new epoch for proposals, which is at least `least` and greater than all previous ones."""
        self._meta = replace(self._meta, epoch=max(self._meta.epoch + 1, least))
        self._store_meta()
        self.writes_before_proposals = self.writes.submitted
        return self._meta.epoch

    def set_learner(self, learner: bool) -> None:
        self._meta = replace(self._meta, learner=learner)
        self._store_meta()
        self.writes_before_proposals = self.writes.submitted

    def store_commit_index(self) -> None:
        """Write the commit index now, after the entries that it covers."""
        self.barrier()
        if self._meta != self._required:
            self._store_meta()

    def onOneSecondTimer(self) -> None:
        """Store the commit index, and try a write if the last one failed. Errors show in `healthy`."""
        if not self.healthy or self._meta != self._stored:
            self.try_disk()

    def try_disk(self) -> None:
        """Write `meta`, unless other writes are showing already whether the disk works."""
        if not self.writes.is_busy:
            with suppress(DiskError):
                if not self.healthy:
                    self._append(sync_mark(self._salt, self._synced))
                self._store_meta(optional=True)

    def _destroy(self) -> None:
        """Sync and close the files. A failure is ignored: nothing that it affects was acknowledged."""
        if not self._closed:
            self._closed, self.writes.in_background = True, False
            with suppress(DiskError):
                self.store_commit_index()
            self._disk.close()

    def _recover(self) -> None:
        """Read both files, or create an empty journal if there are none. Raises HostError if they conflict."""
        directory = self._disk.path
        content, meta = self._disk.read(JOURNAL), self._disk.read(META)
        if meta is not None:
            self._meta = self._stored = self._required = decode_meta(meta, directory / META)
        if content:
            self._load(content)
        elif meta is None:
            self._rewrite([])
        else:
            raise damaged(directory / JOURNAL, "missing or empty, although this load balancer has voted")
        if self._entries and self._entries[-1][2] > self._meta.term:
            raise damaged(directory / META, "missing, or older than the journal: this load balancer might vote twice")
        self._meta = replace(self._meta, commit=self.getRaftCommitIndex())

    def _load(self, content: bytes) -> None:
        """Take over the valid entries of a journal file, and cut off a torn end."""
        file = self._disk.path / JOURNAL
        recovered = recover(content, file)
        if recovered.end < len(content):
            log.warning(
                "removed an incomplete write at the end of the journal; it had not been acknowledged",
                file=str(file),
                bytes=len(content) - recovered.end,
            )
        self._salt = recovered.salt
        self._end = recovered.end
        self._entries = recovered.entries
        self._offsets = recovered.offsets
        # Write everything again, because after a failed sync parts of it may be in the page cache only.
        self._disk.write(JOURNAL, 0, content[: recovered.end])
        self._disk.truncate(JOURNAL, recovered.end)
        self._disk.sync(JOURNAL)
        self._disk.sync_directory()
        self._mark_synced()

    def _follows(self, index: int, term: int) -> bool:
        return index == self._entries[-1][1] + 1 and term >= self._entries[-1][2]

    def _append(self, content: bytes) -> None:
        """Write at the end. A failed write leaves part of a record, which the next write or the next start removes."""
        self.writes.submit(partial(self._disk.write, JOURNAL, self._end, content))
        self._end += len(content)

    def _mark_synced(self) -> None:
        """After a sync, write a mark that records it. A failure shows in `healthy`."""
        self._record_sync()
        with suppress(DiskError):
            self._append(sync_mark(self._salt, self._synced))

    def _rewrite(self, entries: list[Entry]) -> None:
        """Replace the journal file by a new one with these entries and a new salt."""
        salt = os.urandom(SALT_BYTES)
        content, offsets = journal(salt, entries)
        self.writes.submit(partial(self._disk.replace, JOURNAL, content))
        self._salt = salt
        self._entries = entries
        self._offsets = offsets
        self._end = len(content)
        self._record_sync()

    def _record_sync(self) -> None:
        """Note that everything written is on the disk."""
        self._dirty = False
        self._synced = self._end

    def _store_vote_if_changed(self) -> None:
        if (self._meta.term, self._meta.vote) != (self._stored.term, self._stored.vote):
            self._store_meta()

    def _store_meta(self, optional: bool = False) -> None:
        self.writes.submit(partial(self._disk.replace, META, encode_meta(self._meta)), optional=optional, replaces=META)
        self._stored, self._required = self._meta, self._required if optional else self._meta
