"""Corrects PySyncObj's AppendEntries protocol, which would lose acknowledged commands without these rules.

1. Appends are numbered, and a reply names the append and its term. Replies to a previous leadership are dropped.
2. After a back-off, older back-offs are dropped. A success never moves a peer's next index backwards.
3. A follower skips entries that it already has (Raft 5.3, step 3: delete on conflict only).
4. An append that was not compared with the log does not raise the commit index.
5. A follower accepts nothing from a leader whose log contradicts a committed entry. One of them has an outdated disk.

The rules are functions that rewrite messages between the transport and the library. A back-off is a follower's reply
that asks the leader to continue from an earlier index.
"""

from dataclasses import dataclass
from typing import Any, Protocol

from gale.raft.journal_format import Entry

Message = dict[str, Any]


class Entries(Protocol):
    """Entries gives access to the log's entries by position. There is always at least one."""

    def __getitem__(self, position: int, /) -> Entry: ...
    def __len__(self) -> int: ...


class Log(Protocol):
    """A Log is the part of the replica that the rules need to know."""

    @property
    def entries(self) -> Entries: ...
    @property
    def term(self) -> int: ...
    @property
    def commit_index(self) -> int: ...
    @property
    def leads(self) -> bool: ...


@dataclass(slots=True)
class PeerProgress:
    """PeerProgress tracks the appends that were exchanged on one connection to a peer."""

    sent: int = 0  # the sequence number of the last append sent to the peer
    ignored: int = 0  # Back-offs that reply to appends up to this number are outdated.
    replying_to: tuple[int, int] = (0, 0)  # the sequence number and the term of the peer's last append


def outgoing(message: Message, progress: PeerProgress, log: Log) -> Message:
    """Stamp a message of the library before it is sent."""
    if message["type"] == "append_entries":  # rule 1
        progress.sent += 1
        return {**message, "sequence": progress.sent}
    if message["type"] == "next_node_idx":
        stamped = {**message, "answers": progress.replying_to}
        if message["reset"] and not message["success"]:
            # Asking for the entry after the commit index takes one round trip, not one for each differing entry.
            stamped["next_node_idx"] = max(2, min(message["next_node_idx"], log.commit_index + 1))
        return stamped
    return message


def incoming_append(message: Message, progress: PeerProgress, log: Log) -> tuple[Message, Message | None]:
    """Apply the rules to a peer's append. Return the message for the library, and a reply if the rules send one."""
    progress.replying_to = (message["sequence"], message["term"])
    previous = message.get("prevLogIdx")
    if previous is None:  # rule 4
        return {**message, "commit_index": min(message["commit_index"], log.commit_index)}, None
    if message["term"] < log.term or term_at(log, previous) != message["prevLogTerm"]:
        return message, None  # The append is stale, or the library will back off.
    # Rule 3: count the entries that the log already has.
    entries, present = message["entries"], 0
    while present < len(entries) and term_at(log, entries[present][1]) == entries[present][2]:
        present += 1
    matched = previous + present
    if present == len(entries) and matched < log.entries[-1][1]:
        heartbeat = {
            "type": "append_entries",
            "term": message["term"],
            "commit_index": min(message["commit_index"], max(matched, log.commit_index)),
        }
        reply = {"type": "next_node_idx", "next_node_idx": matched + 1, "reset": False, "success": True}
        return heartbeat, reply
    if present:
        rest = {"prevLogIdx": matched, "prevLogTerm": entries[present - 1][2], "entries": entries[present:]}
        message = {**message, **rest}
    return message, None


def contradiction(message: Message, log: Log) -> str:
    """Return how a leader's append contradicts an entry that is committed here, or an empty string (rule 5)."""
    if message["term"] < log.term or (previous := message.get("prevLogIdx")) is None:
        return ""
    first = log.entries[0][1]
    for command, index, term in ((None, previous, message["prevLogTerm"]), *message["entries"]):
        if max(first, 2) <= index <= min(log.commit_index, log.entries[-1][1]):  # Each replica creates entry 1 itself.
            own = log.entries[index - first]
            if own[2] != term or command not in (None, own[0]):
                return f"their logs have different entries at index {index}, which was committed"
    return ""


def accepts_reply(message: Message, progress: PeerProgress, log: Log) -> bool:
    """Return whether a reply to an append is passed on to the library (rules 1 and 2)."""
    sequence, term = message["answers"]
    if not log.leads or term != log.term or sequence > progress.sent:
        return False
    if message["reset"] and not message["success"]:
        if sequence <= progress.ignored:
            return False
        progress.ignored = progress.sent
    return True


def term_at(log: Log, index: int) -> int | None:
    """Return the term of the entry at `index`, or None if the log does not have that entry."""
    first = log.entries[0][1]
    return log.entries[index - first][2] if first <= index <= log.entries[-1][1] else None
