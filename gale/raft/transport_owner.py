"""The replica, as its transport knows it."""

from collections.abc import Callable
from typing import Protocol

from pysyncobj.node import Node

from gale.core.handshake import Hello
from gale.raft.append_entries import Log, Message
from gale.raft.comparison import Comparison
from gale.raft.disk import DiskError
from gale.raft.lease_messages import LeaseMessage


class TransportOwner(Log, Protocol):
    """The replica, as its transport knows it."""

    comparison: Comparison

    @property
    def learner(self) -> bool:
        """It takes the log and does not vote."""
        ...

    @property
    def fresh(self) -> bool:
        """It has no log and never had one."""
        ...

    def complete_hello(self, hello: Hello) -> Hello:
        """The hello, with what it says of the log as it is now."""
        ...

    @property
    def now_s(self) -> float:
        """The library's clock."""
        ...

    def barrier(self) -> None:
        """Return once everything that a message may promise is on disk. Raises DiskError."""
        ...

    def on_append(self, node: Node, message: Message, committed: int, deliver: Callable[[Node, Message], None]) -> None:
        """Deliver an append, and note that its sender leads. `committed`: the sender's commit index. The message has a
        lower one where this log is not known to agree so far."""
        ...

    def on_append_reply(
        self, node: Node, message: Message, sent_s: float, deliver: Callable[[Node, Message], None]
    ) -> None:
        """Deliver an answer to an append without moving the peer's next index backwards. The peer followed when the
        append left, at `sent_s`; a late answer says no more than that."""
        ...

    def on_heartbeat_request(self, node: Node, term: int) -> bool:
        """A peer says that it leads this term. Whether this one follows it there: then it has heard from its leader."""
        ...

    def on_heartbeat_reply(self, node: Node, term: int, asked_s: float) -> None:
        """A peer followed in this term when it was asked, at `asked_s`, or later."""
        ...

    def on_prevote_message(self, node: Node, message: Message) -> Message | None:
        """Take a question before an election, and give the answer; or take an answer."""
        ...

    def on_lease_message(self, peer: str, message: LeaseMessage) -> None:
        """Take a message about leases of floating addresses."""
        ...

    def disk_failed(self, error: DiskError) -> None:
        """Note the error, and step down. The library, whose disk fails in the midst of taking a higher term, has the
        term already and goes on to lead or stand in it."""
        ...

    def wake(self) -> None:
        """A message arrived: tick soon."""
        ...
