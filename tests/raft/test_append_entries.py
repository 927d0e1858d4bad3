"""Tests the rules of append_entries.py as functions from a log and a message to another message."""

import subprocess
import sys
from dataclasses import dataclass, field
from typing import Any

import pytest

from gale.raft.append_entries import PeerProgress, accepts_reply, incoming_append, outgoing
from gale.raft.journal_format import Entry
from tests.support.timeouts import WAIT_S


@dataclass
class Log:
    """This Log has five entries with the terms 1, 1, 2, 2, 3. The first three are committed."""

    entries: list[Entry] = field(
        default_factory=lambda: [(b"\0", index, term) for index, term in enumerate((1, 1, 2, 2, 3), start=1)]
    )
    term: int = 3
    commit_index: int = 3
    leads: bool = True


def append(previous: tuple[int, int], entries: list[Entry], commit: int = 5, term: int = 3) -> dict[str, Any]:
    return {
        "type": "append_entries",
        "term": term,
        "commit_index": commit,
        "sequence": 7,
        "prevLogIdx": previous[0],
        "prevLogTerm": previous[1],
        "entries": entries,
    }


def answer(sequence: int, *, term: int = 3, reset: bool = False, success: bool = True) -> dict[str, Any]:
    kind = {"type": "next_node_idx", "next_node_idx": 4, "reset": reset, "success": success}
    return {**kind, "answers": (sequence, term)}


def test_appends_are_numbered_and_replies_name_their_append() -> None:
    progress = PeerProgress()
    assert [outgoing(append((5, 3), []), progress, Log())["sequence"] for _ in range(3)] == [1, 2, 3]
    incoming_append(append((5, 3), []), progress, Log())
    assert outgoing(answer(0), progress, Log())["answers"] == (7, 3)


def test_a_back_off_names_the_entry_after_the_commit_index() -> None:
    back_off = {"type": "next_node_idx", "next_node_idx": 99, "reset": True, "success": False}
    assert outgoing(back_off, PeerProgress(), Log())["next_node_idx"] == 4


def test_replies_of_another_term_or_to_no_append_are_dropped() -> None:
    progress = PeerProgress(sent=5)
    assert accepts_reply(answer(5), progress, Log())
    assert not accepts_reply(answer(5, term=2), progress, Log())
    assert not accepts_reply(answer(5), progress, Log(leads=False))
    assert not accepts_reply(answer(6), progress, Log())  # That append was never sent on this connection.


def test_a_back_off_to_an_append_from_before_the_last_back_off_is_dropped() -> None:
    progress = PeerProgress(sent=5)
    assert accepts_reply(answer(3, reset=True, success=False), progress, Log())
    assert not accepts_reply(answer(5, reset=True, success=False), progress, Log())
    progress.sent = 6
    assert accepts_reply(answer(6, reset=True, success=False), progress, Log())


def test_known_entries_are_skipped_and_nothing_is_truncated() -> None:
    known = [(b"\0", 4, 2), (b"\0", 5, 3)]
    seen, reply = incoming_append(append((3, 2), [*known, (b"\0", 6, 3)]), PeerProgress(), Log())
    assert reply is None
    assert (seen["prevLogIdx"], seen["prevLogTerm"], seen["entries"]) == (5, 3, [(b"\0", 6, 3)])


def test_an_old_append_becomes_a_heartbeat_with_a_reply() -> None:
    seen, reply = incoming_append(append((2, 1), [(b"\0", 3, 2)]), PeerProgress(), Log())
    assert "prevLogIdx" not in seen
    assert seen["commit_index"] == 3  # This is how far the logs were compared, not the leader's commit index.
    assert reply == {"type": "next_node_idx", "next_node_idx": 4, "reset": False, "success": True}


@pytest.mark.parametrize("message", [append((3, 2), [(b"\0", 4, 3)]), append((4, 1), []), append((9, 3), [])])
def test_an_append_that_conflicts_or_does_not_match_is_left_to_the_library(message: dict[str, Any]) -> None:
    assert incoming_append(message, PeerProgress(), Log()) == (message, None)


def test_an_append_that_was_not_compared_raises_no_commit_index() -> None:
    part = {"type": "append_entries", "term": 3, "commit_index": 5, "sequence": 1, "serialized": (b"", True, True)}
    seen, _ = incoming_append(part, PeerProgress(), Log())
    assert seen["commit_index"] == 3


@pytest.mark.thorough("it starts another Python")
def test_the_librarys_windows_version_of_inet_ntop_is_undone() -> None:
    program = "import gale.raft.replica, socket; print(socket.inet_ntop(socket.AF_INET6, bytes(15) + bytes([1])))"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=WAIT_S, check=False)
    assert (done.stdout, done.returncode) == ("::1\n", 0), done.stderr
