"""Tests that the journal loses no synced data in a crash at any system call, or on a damaged or full disk."""

import errno
import os
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest

from gale.errors import HostError
from gale.raft.disk import Disk, DiskError
from gale.raft.journal import Journal
from tests.raft.disks import add_up_to, close_as_if_killed, damage, dying_at, filled, mounted, outcome
from tests.support.disks import cut_power, restore_power


def commit_all(journal: Journal) -> None:
    journal.setRaftCommitIndex(6)
    journal.onOneSecondTimer()


Act = Callable[[Journal], None]
ACTS: dict[str, Act] = {
    "vote": lambda journal: journal.setCurrentTerm(4, "10.0.0.2:4321"),
    "deleteEntriesTo": lambda journal: journal.deleteEntriesTo(3),
    "deleteEntriesFrom": lambda journal: journal.deleteEntriesFrom(3),
    "clear": Journal.clear,
    "barrier": Journal.barrier,
    "commit": commit_all,
    "destroy": Journal._destroy,
}


@pytest.mark.parametrize("act", ACTS.values(), ids=ACTS.keys())
def test_death_at_every_step_leaves_the_old_or_the_new(
    act: Act, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def attempt(step: int | None) -> tuple[int, tuple[object, ...], tuple[object, ...], tuple[object, ...]]:
        directory = tmp_path / str(step)
        directory.mkdir()
        journal = filled(directory)
        old = outcome(journal)
        with dying_at(step, monkeypatch) as made:
            act(journal)
        new = outcome(journal)
        close_as_if_killed(journal)
        again = Journal(Disk(directory))
        recovered = outcome(again)
        again._destroy()
        assert sorted(path.name for path in directory.iterdir()) == ["journal", "lock", "meta"]
        return len(made), old, new, recovered

    steps, old, new, recovered = attempt(None)
    assert steps
    assert recovered == new
    seen = []
    for step in range(steps):
        _, _, _, recovered = attempt(step)
        assert recovered in (old, new)
        seen.append(recovered == new)
    assert seen == sorted(seen), "once new, it stays new"


@pytest.mark.parametrize("is_first", [True, False], ids=["the very first", "with a torn end"])
def test_death_at_every_step_of_a_start_loses_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_first: bool
) -> None:
    for step in range(30):
        directory, expected = tmp_path / str(step), ([], 0, None)
        directory.mkdir()
        if not is_first:
            expected = outcome(journal := filled(directory))
            close_as_if_killed(journal)
            with open(directory / "journal", "ab") as file:
                file.write(b"torn" * 30)
        with dying_at(step, monkeypatch) as made:
            close_as_if_killed(Journal(Disk(directory)))
        again = Journal(Disk(directory))
        assert (outcome(again), again.getRaftCommitIndex()) == (expected, 1)
        again._destroy()
    assert len(made) < 30


@pytest.mark.thorough("it tries every position of a fault")
def test_any_damaged_byte_of_synced_data_prevents_a_start(tmp_path: Path) -> None:
    journal = filled(tmp_path)
    journal.barrier()
    synced = journal._synced
    close_as_if_killed(journal)
    for name, size in (("journal", synced), ("meta", (tmp_path / "meta").stat().st_size)):
        for offset in range(0, size, 7):
            damage(tmp_path / name, offset)
            with pytest.raises(HostError, match=rf"^{tmp_path}/{name}: .*damaged.* move journal, .* aside"):
                Journal(Disk(tmp_path))
            damage(tmp_path / name, offset)
    assert len(Journal(Disk(tmp_path))) == 6


def test_a_vote_that_may_have_been_forgotten_prevents_a_start(tmp_path: Path) -> None:
    journal = filled(tmp_path)
    older = (tmp_path / "meta").read_bytes()
    journal.setCurrentTerm(4, None)
    journal.add(b"", 7, 4)
    close_as_if_killed(journal)
    (tmp_path / "meta").write_bytes(older)
    for _ in range(2):
        with pytest.raises(HostError, match="vote twice"):
            Journal(Disk(tmp_path))
        (tmp_path / "meta").unlink(missing_ok=True)


@pytest.mark.parametrize("lose", [Path.unlink, lambda path: os.truncate(path, 0)], ids=["missing", "empty"])
def test_a_lost_journal_prevents_a_start(lose: Callable[[Path], None], tmp_path: Path) -> None:
    close_as_if_killed(filled(tmp_path))
    lose(tmp_path / "journal")
    with pytest.raises(HostError, match="journal: missing or empty"):
        Journal(Disk(tmp_path))


def failing_with(number: int) -> Mock:
    return Mock(side_effect=OSError(number, os.strerror(number)))


def test_after_a_failed_sync_nothing_is_acknowledged_until_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    journal = filled(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(os, "fdatasync", failing_with(errno.EIO))
        with pytest.raises(DiskError, match="Input/output error"):
            journal.barrier()
    acts: list[Callable[[], None]] = [
        journal.barrier,
        journal.clear,
        lambda: journal.setRaftCommitIndex(6),
        lambda: journal.setRaftCommitIndex(1),
        lambda: journal.add(b"", 7, 3),
        lambda: journal.setCurrentTerm(4, None),
    ]
    for act in acts:
        with pytest.raises(DiskError, match="start this load balancer again"):
            act()
    journal.onOneSecondTimer()
    assert not journal.healthy
    journal._destroy()
    again = Journal(Disk(tmp_path))
    assert again.healthy
    assert len(again) == 6


def test_a_vote_that_cannot_be_stored_blocks_everything_until_it_is(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    journal = filled(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(os, "rename", failing_with(errno.ENOSPC))
        acts: list[Callable[[], None]] = [
            lambda: journal.setCurrentTerm(4, "10.0.0.2:4321"),
            journal.barrier,
            lambda: journal.add(b"", 7, 4),
        ]
        for act in acts:
            with pytest.raises(DiskError, match="No space left on device"):
                act()
            assert not journal.healthy
    journal.barrier()
    assert journal.healthy
    close_as_if_killed(journal)
    assert outcome(Journal(Disk(tmp_path)))[1:] == (4, "10.0.0.2:4321")


def test_a_full_disk_refuses_and_recovers_alone_when_there_is_space_again(tmp_path: Path) -> None:
    directory = tmp_path / "small"
    with mounted(directory, "mount", "-t", "tmpfs", "-o", "size=64k", "tmpfs"):
        journal = Journal(Disk(directory))
        journal.setCurrentTerm(1, None)
        ballast = directory / "ballast"
        ballast.write_bytes(bytes(20_000))
        with pytest.raises(DiskError, match=rf"^{directory}/journal: No space left on device"):
            add_up_to(journal, 100)
        assert not journal.healthy
        journal.barrier()
        with pytest.raises(DiskError):
            journal.setCurrentTerm(2, "10.0.0.2:4321")
        with pytest.raises(DiskError):
            journal.barrier()
        journal.onOneSecondTimer()
        assert not journal.healthy
        kept = journal[:]
        assert len(kept) > 3
        ballast.unlink()
        journal.onOneSecondTimer()
        assert journal.healthy
        journal.add(b"y", len(kept) + 1, 2)
        journal.barrier()
        close_as_if_killed(journal)
        again = Journal(Disk(directory))
        assert outcome(again) == ([*kept, (b"y", len(kept) + 1, 2)], 2, "10.0.0.2:4321")
        again._destroy()


@pytest.mark.skipif(not shutil.which("mkfs.ext4"), reason="mkfs.ext4 is not installed")
def test_a_real_power_cut_under_ext4_loses_only_unsynced_data(tmp_path: Path) -> None:
    image, directory = tmp_path / "image", tmp_path / "disk"
    with open(image, "wb") as file:
        file.truncate(32 << 20)
    subprocess.run(["mkfs.ext4", "-q", "-F", str(image)], check=True)
    with mounted(directory, "mount", "-o", "loop", str(image)):
        journal = Journal(Disk(directory))
        journal.setCurrentTerm(7, "10.0.0.1:4321")
        for index in range(1, 401):
            journal.add(b"command %d" % index, index, 7)
            if index == 300:
                journal.deleteEntriesTo(100)
            if index % 50 == 25:
                journal.barrier()
        promised = journal[: 375 - 100]
        cut_power(directory)
        with pytest.raises(DiskError):
            journal.barrier()
        assert not journal.healthy
        close_as_if_killed(journal)
        restore_power(directory, image)
        again = Journal(Disk(directory))
        assert again[: len(promised)] == promised
        assert (again.getCurrentTerm(), again.getVotedForNodeId()) == (7, "10.0.0.1:4321")
        again._destroy()
