"""Defines what a chaos run records: what each end of a connection saw, and when the faults and moves happened.

All times are seconds since 1970, so that they can be compared with gale's events and logs.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from e2e.chaos.services import Service

Address = tuple[str, int]
OPEN, OK, NODE_DIED, WRONG_BYTES = "open", "ok", "node died", "WrongBytesError"
NEVER = float("inf")


class Step(NamedTuple):
    """In a Step, one end pauses and then sends some bytes. A size of 0 is a half close."""

    sender: str
    pause_s: float
    size: int


@dataclass(slots=True)
class End:
    """An End is what a client or a server saw. `outcome` is OPEN, OK, NODE_DIED or the name of an error."""

    service: Service
    machine: str
    opened: float
    outcome: str = OPEN
    established: float = NEVER
    last_received: float = NEVER
    ended: float = NEVER
    step: int = -1
    local: Address = ("", 0)
    remote: Address = ("", 0)
    proxy_source: Address | None = None
    sent: int = 0
    received: int = 0


@dataclass(slots=True)
class Connection:
    """A Connection has one client. It has several servers only if its request was repeated or its flow lost."""

    number: int
    kind: str
    plan: tuple[Step, ...]
    client: End
    servers: list[End] = field(default_factory=list)
    # Packets with this connection's data have arrived at these other client addresses.
    misdelivered_to: tuple[Address, ...] = ()
    # At a server, its data has arrived in the open connections of other clients, which have these numbers.
    intruded_into: tuple[int, ...] = ()
    repeated_datagrams: int = 0
    repeated_syns: int = 0

    @property
    def service(self) -> Service:
        return self.client.service

    @property
    def version(self) -> int:
        return 6 if ":" in self.client.remote[0] else 4

    @property
    def key(self) -> tuple[str, int, int]:
        """Return the client's address and port, and the service's port."""
        return (*self.client.local, self.client.remote[1])

    @property
    def ended(self) -> float:
        return max(end.ended for end in (self.client, *self.servers))


@dataclass(frozen=True, slots=True)
class Event:
    """An Event is a fault, a repair, or a move of an address from the load balancer `previous` to `subject`."""

    at: float
    what: str
    subject: str = ""
    address: str = ""
    previous: str = ""

    def __str__(self) -> str:
        origin = f" ({self.address}, from {self.previous})" if self.previous else ""
        return f"{self.what} {self.subject}{origin}".rstrip()


MOVED, LAST_OPENED = "address moved to", "no more connections are opened"


class Timeline:
    """A Timeline collects the events of a run, and passes a line about each to `say`."""

    def __init__(self, say: Callable[[str], None] = lambda line: None) -> None:
        self.start = time.time()
        self.events: list[Event] = []
        self._say = say

    def begin(self) -> None:
        """Start the clock, and forget what happened while the cluster was built."""
        self.start = time.time()
        self.events.clear()

    def note(self, what: str, subject: str = "", address: str = "", previous: str = "") -> None:
        self.events.append(event := Event(time.time(), what, subject, address, previous))
        self._say(f"{self.clock(event.at):>9}  {event}")

    def clock(self, at: float) -> str:
        """Format a time as the seconds since the start of the run."""
        return "never" if at == NEVER else f"{at - self.start:.3f}"

    def between(self, start: float, end: float, *kinds: str) -> list[Event]:
        """Return the events in a span of time, optionally only those of some kinds."""
        return [event for event in self.events if start <= event.at <= end and (not kinds or event.what in kinds)]

    @property
    def moves(self) -> int:
        """Count the moves that happened while connections were being opened."""
        end = next((event.at for event in self.events if event.what == LAST_OPENED), NEVER)
        return len(self.between(0, end, MOVED))
