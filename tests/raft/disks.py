"""Provides real disks that fail, for testing the journal. tests/sim/disk.py has a disk in memory."""

import os
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from gale.raft.disk import Disk
from gale.raft.journal import Journal


def filled(directory: Path) -> Journal:
    """Return a journal with a vote and six entries of term 3, of which the first four are synced."""
    journal = Journal(Disk(directory))
    journal.setCurrentTerm(3, "10.0.0.1:4321")
    for index in range(1, 7):
        journal.add(b"command %d" % index * 50, index, 3)
        if index == 4:
            journal.barrier()
    return journal


def add_up_to(journal: Journal, fatal: int) -> None:
    for index in range(len(journal) + 1, fatal + 1):
        journal.add(b"x" * 3_000, index, journal.getCurrentTerm())


def close_as_if_killed(journal: Journal) -> None:
    """Close the journal's files without syncing, as happens when its process is killed."""
    journal._disk.close()


def outcome(journal: Journal) -> tuple[object, ...]:
    return journal[:], journal.getCurrentTerm(), journal.getVotedForNodeId()


class Died(BaseException):
    """Died is raised where the process or the machine ends abruptly."""


CALLS = ("open", "pwrite", "ftruncate", "fdatasync", "fsync", "rename")


@contextmanager
def dying_at(step: int | None, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[str]]:
    """Die at the system call with this number, halfway through it if it writes. With None, only record the calls."""
    made: list[str] = []

    def guarded(name: str, call: Callable[..., object]) -> Callable[..., object]:
        def run(*arguments: object) -> object:
            made.append(name)
            if len(made) - 1 == step:
                if name == "pwrite":
                    descriptor, content, offset = arguments
                    call(descriptor, content[: len(content) // 2], offset)  # type: ignore[index,arg-type]
                raise Died
            return call(*arguments)

        return run

    with monkeypatch.context() as patch:
        for name in CALLS:
            patch.setattr(os, name, guarded(name, getattr(os, name)))
        with suppress(Died):
            yield made


@contextmanager
def mounted(where: Path, *command: str) -> Iterator[None]:
    where.mkdir(exist_ok=True)
    done = subprocess.run([*command, str(where)], capture_output=True, text=True, check=False)
    if done.returncode:
        pytest.skip(f"cannot mount: {done.stderr.strip()}")
    try:
        yield
    finally:
        subprocess.run(["umount", str(where)], check=True)


def flipped(content: bytes, bit: int) -> bytes:
    changed = bytearray(content)
    changed[bit // 8] ^= 1 << bit % 8
    return bytes(changed)


def damage(file: Path, offset: int) -> None:
    file.write_bytes(flipped(file.read_bytes(), 8 * offset + 4))
