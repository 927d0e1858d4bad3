"""Defines what is recorded during a day. All times are seconds since 1970, so that they can be found in the logs."""

import json
from dataclasses import dataclass, field
from typing import ClassVar, NamedTuple, Self

from e2e.comparison.requests import Request

GALE, PEERS = PRODUCTS = ("gale", "peers")
LOCAL = "local proxy"
"""This kind of client uses a program on the holder, so it loses its connections whenever the address moves."""
GUEST = "guest"
"""The kinds of client whose names begin with this word exist only in events that cut them off with a load balancer."""
ON_BACKUP = "backup"
"""This is the `server` of a request that the backup has answered."""
DEAD_PORT_S = 25
"""A dead switch port is repaired after this time."""


class Period(NamedTuple):
    """A Period lasts from the start of an event until both sites have recovered. A quiet one has no event."""

    title: str
    start_s: float
    end_s: float
    is_quiet: bool = False

    def has(self, at_s: float) -> bool:
        return self.start_s <= at_s < self.end_s


class Partition(NamedTuple):
    """In a Partition, a group of machines with this load balancer is cut off from the others until `end_s`."""

    machine: str
    was_holder: bool
    start_s: float
    end_s: float


class Move(NamedTuple):
    """In a Move, the client on the LAN has learned of a new holder."""

    product: str
    at_s: float
    holder: str


class Status(NamedTuple):
    """A Status is the verdict of one gale-lb about its cluster."""

    machine: str
    at_s: float
    impact: str
    problems: list[str]


class Resources(NamedTuple):
    """Resources are what one gale-lb uses."""

    machine: str
    at_s: float
    megabytes: float
    descriptors: int
    flows: int
    log_lines: int


@dataclass
class Records:
    """Records are all that a day is judged by. `errors` are tracebacks, and whatever has ended the day early."""

    requests: list[Request] = field(default_factory=list)
    periods: list[Period] = field(default_factory=list)
    moves: list[Move] = field(default_factory=list)
    statuses: list[Status] = field(default_factory=list)
    resources: list[Resources] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)
    partitions: list[Partition] = field(default_factory=list)

    ROWS: ClassVar[dict[str, type]] = {
        "requests": Request,
        "periods": Period,
        "moves": Move,
        "statuses": Status,
        "resources": Resources,
        "partitions": Partition,
    }

    def to_json(self) -> str:
        return json.dumps(vars(self))

    @classmethod
    def from_json(cls, text: str) -> Self:
        stored = json.loads(text)
        return cls(**stored | {name: [kind(*row) for row in stored[name]] for name, kind in cls.ROWS.items()})
