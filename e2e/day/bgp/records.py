"""Defines what the site with BGP records in addition to the pair's records."""

from dataclasses import dataclass, field
from typing import NamedTuple

from e2e.day.records import Records

PORTS = {"l4": 80, "l2": 82, "l3": 83}
"""Each mode has a service of the same name. A kind of client is a mode and an IP version, as in "l2 IPv6"."""


class RouteChange(NamedTuple):
    """In a RouteChange, the router has gained or lost its route through a load balancer."""

    machine: str
    version: int
    at_s: float
    is_added: bool
    lost_session: bool = False  # The BGP session has ended, so it was not gale that withdrew the route.


class Absence(NamedTuple):
    """In an Absence, an event keeps a machine from serving. That of a load balancer ends when it has routes again."""

    machine: str
    start_s: float
    end_s: float

    def has(self, machine: str, at_s: float) -> bool:
        return machine == self.machine and self.start_s <= at_s <= self.end_s


class Drain(NamedTuple):
    """In a Drain, a `program` has waited until `end_s` for a server, whose last clients began to leave at `left_s`."""

    program: str
    left_s: float
    end_s: float


@dataclass
class RoutedRecords(Records):
    """RoutedRecords also have the name of each period's event, by the period's title."""

    routes: list[RouteChange] = field(default_factory=list)
    absences: list[Absence] = field(default_factory=list)
    drains: list[Drain] = field(default_factory=list)
    events: dict[str, str] = field(default_factory=dict)

    ROWS = Records.ROWS | {"routes": RouteChange, "absences": Absence, "drains": Drain}
