"""Defines what a load balancer tells the others about the neighbours and servers that it reaches.

Silence alone proves nothing, because a router or a server may be dead for everybody. A load balancer is impaired only
if another one does better. They notice the same change at different moments, so each reports the least and the most
that it has measured in the last seconds. One is worse than another if its most is below the other's least.
"""

from collections import deque
from dataclasses import dataclass, replace
from typing import NamedTuple

from gale.core.floating.local_program import Program

PROBE_ROUND_MS = 1_000
ROUNDS = 4
"""A finding must last for so many rounds before it moves an address."""
UNLIMITED = 0xFFFF_FFFF
NOBODY, NEIGHBOUR, ROUTER, SERVES_CLIENTS = range(4)
"""These are the measurements of the public link: who answers there. The last is a `most` in spite of silence."""


@dataclass(frozen=True, slots=True)
class Span:
    """A Span has the extremes of the recent measurements. The default says nothing, and loses or wins no comparison."""

    least: int = 0
    most: int = UNLIMITED

    @property
    def is_steady(self) -> bool:
        return self.most in (self.least, UNLIMITED)


class Measurements:
    """Measurements keeps one value for each of the last rounds."""

    def __init__(self) -> None:
        self._values = deque[Span]()
        self.span = Span()

    def add(self, value: Span | int | None, rounds: int = ROUNDS) -> None:
        """Add a round's value, or None if it could not be measured. There is a span after `rounds` values in a row."""
        if value is None:
            self._values.clear()
        else:
            self._values.append(value if isinstance(value, Span) else Span(value, value))
        while len(self._values) > rounds:
            self._values.popleft()
        spans = self._values if len(self._values) == rounds else [Span()]
        self.span = Span(min(span.least for span in spans), max(span.most for span in spans))


@dataclass(frozen=True, slots=True)
class Failure:
    """A Failure says that a floating address did not work while this load balancer held it."""

    number: int  # the position of the address in the configuration
    of_source: bool  # Its source did not reach the servers. Otherwise its public address did not work.
    assignment: int  # the log index of the assignment during which it failed last
    age_s: int  # how long ago it failed first
    is_old: bool = False  # It failed last so long ago that another attempt is worthwhile.
    has_lapsed: bool = False  # It is so old that an attempt may even interrupt a holder that works.


@dataclass(frozen=True, slots=True, order=True)
class Links:
    """Links counts the public addresses and ranges of one table whose interfaces work. More is better."""

    working: int = 0
    further: int = 0  # those on further interfaces. A machine that lacks their subnet takes them for ordinary ones.


@dataclass(frozen=True, slots=True)
class Claim:
    """A Claim says how a load balancer has served an address that it answers for (claims.py).

    The default stands for a holder that has long been in contact with all others, so that its reports do not change.
    """

    number: int  # the position of the address in the configuration
    age_ms: int = UNLIMITED  # for how long it has been answering without a break
    idle_ms: int = 0  # how long ago it last served a client
    is_cut_off: bool = False  # Its router, or else all of its neighbours, were silent just now.

    @property
    def has_served(self) -> bool:
        return self.idle_ms <= self.age_ms


class Witness(NamedTuple):
    """A Witness is a neighbour on the public network, with the kind of probe that it gets."""

    address: str
    is_router: bool = False
    by_ping: bool = False  # Otherwise it gets an ARP request or a neighbour solicitation.


@dataclass(frozen=True, slots=True)
class Reach:
    """A Reach is the report of one load balancer. The default stands for one that sends none, as before 0.7.0."""

    load_balancer: str = ""
    public: Span = Span()  # NOBODY, NEIGHBOUR or ROUTER
    any_server: Span = Span()  # 1 if some server answers, and otherwise 0
    servers: Span = Span()  # how many answer (floating/evidence/server_reach.py), over a longer time
    peers: Span = Span()  # 1 if it has contact with another load balancer on the public network, and otherwise 0
    failures: tuple[Failure, ...] = ()
    witness: str = ""  # This neighbour answers it, so the others should try that one too.
    witness_is_router: bool = False
    takes_over: bool = False  # It would take addresses without a quorum.
    program: Program = Program.UNKNOWN  # what its [local_check] finds
    # With an `address_command`, this has a stamp for each address, in the order of the configuration. It changes when a
    # call ends while the address is not held there (address_calls.py).
    calls: tuple[int, ...] = ()
    on_interface: tuple[int, ...] = ()  # Another program has put the addresses at these positions on its interfaces.
    links: tuple[Links, ...] = ()  # for each address, in the same order
    claims: tuple[Claim, ...] = ()  # Versions before 0.9.0 send none.

    def without_probes(self) -> "Reach":
        """Return the report without the results of probes, which every lost packet changes for some rounds."""
        return replace(self, public=Span(), any_server=Span(), servers=Span(), peers=Span(), claims=())

    def links_of(self, number: int) -> Links | None:
        return self.links[number] if number < len(self.links) else None

    def claim_of(self, number: int) -> Claim | None:
        return next((claim for claim in self.claims if claim.number == number), None)

    def failure_of(self, number: int) -> Failure | None:
        return next((failure for failure in self.failures if failure.number == number), None)
