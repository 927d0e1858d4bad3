"""Ranks the load balancers as holders of one floating address.

The leader assigns addresses by this ranking (assignment.py). Each load balancer also computes it, for the status and to
choose a holder without a quorum (own_standing.py). The best candidate holds the address even if it is impaired.

Only a holder can find out whether the address itself works on its machine. It remembers a failure after the address has
left. If the address fails everywhere, the machine where it failed first ranks best, so the useless moves are undone.

A failed [local_check] counts only while the address could go to a load balancer whose check passes. Otherwise the
ranking is as without the check, so a program that is dead everywhere does not affect gale's own services.

While keepalived still moves an address, gale follows it to the machine that has it on an interface, if that can serve.
"""

from collections.abc import Iterator, Sequence
from enum import IntEnum
from typing import NamedTuple

from gale.core.floating.local_program import Program
from gale.core.floating.reach import Failure, Links, Reach

FLOWS_LAG_MAX_MS = 1_000
"""A load balancer lacks flows if its copies lag further behind than this."""
PROGRAM_FAILS = "its local check fails"
ON_OTHER_INTERFACE = "another load balancer has the address on an interface, as keepalived's master does"
FAILED_EARLIER = "the address failed there earlier; you can still move it there"
LACKS_LINK = "this address cannot be set up there, or an interface for it is down"


class Impairment(IntEnum):
    """An Impairment is the worst thing that is known about a candidate. A greater one is worse, or more certain."""

    NONE = 0
    FEWER_SERVERS = 1
    NO_CONTACT = 2
    FAILURE_LAPSED = 3
    DRAINED = 4
    ON_OTHER_INTERFACE = 5
    FAILED_LONG_AGO = 6
    # From here on, some or all clients are not expected to be served.
    FEWER_LINKS = 7
    PROGRAM_FAILS = 8
    ADDRESS_FAILS = 9
    SOURCE_FAILS = 10
    CUT_OFF = 11
    INELIGIBLE = 12
    EXCLUDED = 13  # Only this one rules a candidate out.


class Candidate(NamedTuple):
    """A Candidate has the facts about one running load balancer, as the holder of one address."""

    name: str
    reach: Reach = Reach()
    failure: Failure | None = None  # The address has failed on it.
    excluded: str = ""  # why it may never hold this address
    ineligible: str = ""  # why it asks not to get addresses, as while it starts or its cable is pulled
    is_drained: bool = False
    flows_lag_ms: int = 0
    has_just_returned: bool = False  # It may lack flows without knowing it.
    is_target: bool = False  # The address is on its way there.
    other_addresses: int = 0
    is_preferred: bool = False
    is_holder: bool = False
    is_leader: bool = False  # Its death would need an election before the failover (leader_placement.py).
    is_on_interface: bool = False  # Another program has put the address on one of its interfaces.
    number: int = 0  # the position of the address in the configuration


class Standing(NamedTuple):
    """A Standing is the judgement on one candidate."""

    candidate: Candidate
    impairment: Impairment
    reason: str
    failed_s: int = 0  # For ADDRESS_FAILS and SOURCE_FAILS, this says how long ago the address failed there first.

    @property
    def cannot_serve(self) -> bool:
        return self.impairment >= Impairment.FEWER_LINKS

    @property
    def refuses_move(self) -> bool:
        """Return whether an operator's move to this candidate would be undone at once."""
        undone = Impairment.ON_OTHER_INTERFACE, Impairment.PROGRAM_FAILS, Impairment.CUT_OFF, Impairment.INELIGIBLE
        return self.impairment in (*undone, Impairment.FEWER_LINKS)

    def beats(self, other: "Standing") -> bool:
        """Return whether this candidate is so much better that the address should move from the other one."""
        return (self.impairment, -self.failed_s) < (other.impairment, -other.failed_s)


def rank(candidates: Sequence[Candidate]) -> list[Standing]:
    """Judge the candidates, and return the best one first."""
    least_lag_ms = min((other.flows_lag_ms for other in candidates if not other.is_holder), default=0)

    def order(standing: Standing) -> tuple[int | str, ...]:
        candidate = standing.candidate
        return (
            standing.impairment,
            -standing.failed_s,
            candidate.flows_lag_ms > least_lag_ms + FLOWS_LAG_MAX_MS,
            candidate.has_just_returned,
            not candidate.is_target,
            0 if candidate.reach.program.is_steady else candidate.reach.program,
            candidate.other_addresses,
            not candidate.is_preferred,
            not candidate.is_holder,
            candidate.is_leader,
            candidate.name,
        )

    reaches = [candidate.reach for candidate in candidates]
    standings = list(_with_programs([judge(candidate, reaches) for candidate in candidates]))
    if any(own.candidate.is_on_interface and own.impairment < Impairment.DRAINED for own in standings):
        for index, (candidate, impairment, *_) in enumerate(standings):
            if not candidate.is_on_interface and impairment < Impairment.ON_OTHER_INTERFACE:
                standings[index] = Standing(candidate, Impairment.ON_OTHER_INTERFACE, ON_OTHER_INTERFACE)
    return sorted(standings, key=order)


def _with_programs(standings: Sequence[Standing]) -> Iterator[Standing]:
    """Add the results of the local checks to the standings."""
    passing = (standing.impairment for standing in standings if standing.candidate.reach.program.passes)
    works_somewhere = any(worst <= Impairment.DRAINED or worst is Impairment.FEWER_LINKS for worst in passing)
    for standing in standings:
        if standing.candidate.reach.program is not Program.FAILS or standing.impairment > Impairment.PROGRAM_FAILS:
            yield standing
        elif works_somewhere:
            yield Standing(standing.candidate, Impairment.PROGRAM_FAILS, PROGRAM_FAILS)
        else:
            yield standing if standing.impairment else standing._replace(reason=PROGRAM_FAILS)


class Shortfalls(NamedTuple):
    """Shortfalls say in which measurements of its Reach a load balancer is worse than some other one."""

    public: bool
    any_server: bool
    servers: bool
    peers: bool

    @classmethod
    def of(cls, own: Reach, others: Sequence[Reach]) -> "Shortfalls":
        public = any_server = servers = peers = False
        for other in others:
            public |= own.public.most < other.public.least
            any_server |= own.any_server.most < other.any_server.least
            servers |= own.servers.most < other.servers.least
            peers |= own.peers.most < other.peers.least
        return cls(public, any_server, servers, peers)


def judge(candidate: Candidate, reaches: Sequence[Reach]) -> Standing:
    """Find a candidate's worst impairment, apart from its local check. `reaches` has all candidates' reports."""
    lacks, failure = Shortfalls.of(candidate.reach, reaches), candidate.failure
    recent = failure if failure and not failure.is_old else None
    links = candidate.reach.links_of(candidate.number)
    lacks_link = links and any(links < (other.links_of(candidate.number) or links) for other in reaches)
    findings = (
        (candidate.excluded, Impairment.EXCLUDED, candidate.excluded),
        (candidate.ineligible, Impairment.INELIGIBLE, candidate.ineligible),
        (lacks.public, Impairment.CUT_OFF, "its public interface does not reach a neighbour that others reach"),
        (lacks.any_server, Impairment.CUT_OFF, "it reaches no server"),
        (lacks_link and links == Links(), Impairment.CUT_OFF, LACKS_LINK),
        (recent and recent.of_source, Impairment.SOURCE_FAILS, "no server answered the floating source there"),
        (recent, Impairment.ADDRESS_FAILS, "no neighbour answered the floating address there"),
        (lacks_link, Impairment.FEWER_LINKS, LACKS_LINK),
        (failure and not failure.has_lapsed, Impairment.FAILED_LONG_AGO, FAILED_EARLIER),
        (candidate.is_drained, Impairment.DRAINED, "it is drained"),
        (failure, Impairment.FAILURE_LAPSED, FAILED_EARLIER),
        # A holder without contact may be the only one that clients reach, so this never takes an address away.
        (
            lacks.peers and not candidate.is_holder,
            Impairment.NO_CONTACT,
            "its public interface does not reach its peers",
        ),
        (lacks.servers, Impairment.FEWER_SERVERS, "it reaches fewer servers than another load balancer"),
    )
    for applies, impairment, reason in findings:
        if applies:
            failed_s = recent.age_s if recent and impairment <= Impairment.SOURCE_FAILS else 0
            return Standing(candidate, impairment, reason, failed_s)
    return Standing(candidate, Impairment.NONE, "nothing speaks against it")
