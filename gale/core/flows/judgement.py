"""Decides from the outcomes of recent connections (outcomes.py) whether a member or a service fails its clients.

The rule does not depend on a failure's cause, but only on how much it proves. Failures must be spread over several
seconds. Certain ones count from a small share on. All others count only while nothing succeeds, and weak ones only if
that cannot be chance, given how often the service's other connections get an answer. A report then continues for as
long as any failure remains, so that it does not flicker.

Up to 32 new connections are sampled for each member and second. Refused and lost SYNs are reported from 3 % of the
connections, unless the service has `ports`. Syslog and long polls look like a hang, so an unanswered request usually
counts only if the service normally answers quickly. A report needs at least three failures, or seven such requests.

UDP may be one-way, so answers are expected only on well-known ports such as 53, and from services that have answered
half of their flows. A report then needs seven unanswered flows within 15 seconds.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from gale.core.config.service import Service
from gale.core.config.speaks_first import CLIENT_FIRST_PORTS, SERVER_FIRST_PORTS
from gale.core.flows.outcomes import (
    NO_DATAGRAM,
    SERVED,
    SETTLED_S,
    WAITING,
    Connection,
    Evidence,
    Failure,
    Outcome,
    outcome_of,
)

KEPT_S = 15  # After this long without new flows, nothing is known about a service.
SPREAD_S, REPLY_S = 3, 2  # Failures must lie this far apart and in this many seconds, and must be this old.
FAILURES_MIN, SHARED_MIN, SHARE_MIN = 3, 5, 0.03  # The last two apply while other connections succeed.
CHANCE = 1e-5  # Whatever is less likely than this is not taken for chance.
ANSWERED_MAX = 0.85  # Every service is granted some unanswered flows, so weak evidence needs at least seven.
CREDIT = 9  # A service that is known to answer counts as if it had done so this often.
USUAL_MAX = 2_000  # At this count, a service's past outcomes are halved.
PATIENCE_S, PATIENT_FOR_S = 6, 3_600  # A slower answer, as to a long poll, raises the patience for this long.
WAITING_MAX, FOLLOWED_S = 32, 300  # So many waiting connections are followed further, for so long.
TALLIES_FEW, TALLIES_MAX = 16, 48  # Beyond the first number of members, only those with failures are tallied.
TFTP = 69
ANSWERING_PORTS = frozenset({53, TFTP, 88, 123, 443, 853, 1812, 3478})
"""These UDP ports always reply: DNS, TFTP, Kerberos, NTP, QUIC, RADIUS and STUN."""
ALL = 0  # No member has this number, so it stands for the whole service.


class Fault(NamedTuple):
    """A Fault is the most frequent failure among the connections that began from the second `first` to `last`."""

    failure: Failure
    share: float | None  # This is None if no connection has succeeded since.
    first: int
    last: int

    @property
    def is_total(self) -> bool:
        return self.share is None


class Tally:
    """A Tally counts the outcomes of a member or of a service, by the second in which their connections began."""

    def __init__(self) -> None:
        self.seconds = defaultdict[int, Counter[Outcome]](Counter)
        self.served_at = -1
        self.failed_at = set[int]()

    def between(self, first: int, last: int) -> Counter[Outcome]:
        total = Counter[Outcome]()
        for second, outcomes in self.seconds.items():
            for outcome, count in outcomes.items() if first <= second <= last else ():
                total[outcome] = total.get(outcome, 0) + count
        return total

    def share(self, fault: Fault, of: "Tally") -> float:
        """Return this tally's failures during a fault, as a share of all connections of a tally."""
        failed = _failures(self.between(fault.first, fault.last)).total()
        return failed / max(1, failed, of.between(fault.first, fault.last).total())


class Judge:
    """A Judge follows the connections of one service, IP version and protocol. Call `conclude` once a second."""

    def __init__(self) -> None:
        self.faults: dict[int, Fault] = {}  # by the member's number, and under ALL
        self._tallies = defaultdict[int, Tally](Tally)
        self._usual = Counter[Outcome]()  # These are the service's outcomes from the times without a fault.
        self._slow: dict[int, Outcome | None] = {}  # These slots have connections that are older than PATIENCE_S.
        self._now, self._reported_at = 2 * FOLLOWED_S, 0  # No connection has begun before second 0.
        self._patience_s, self._patient_until = 0.0, 0

    @property
    def is_idle(self) -> bool:
        return not (self._slow or self.faults or any(tally.seconds for tally in self._tallies.values()))

    def follow(self, service: Service, connections: Iterable[Connection]) -> list[int]:
        """Count the TCP connections that have an outcome by now, and return the slots of those to follow further."""
        before, self._slow, further, slow = self._slow, {}, [], Counter[bool]()
        patience_s = max(PATIENCE_S, self._patience_s if self._now < self._patient_until else 0)
        for connection in connections:
            outcome, age_s = outcome_of(connection, service, patience_s), connection.age_s
            # An answer that a fault has delayed says nothing about how slow the service usually is.
            if outcome == SERVED and 1.5 * age_s > patience_s and self._now - age_s > self._reported_at:
                patience_s = self._patience_s = 1.5 * age_s
                self._patient_until = self._now + PATIENT_FOR_S
            outcome = outcome or before.get(connection.slot)  # It stays counted as waiting if the patience has grown.
            if outcome and outcome != before.get(connection.slot):
                for number in (connection.member, ALL):
                    self._count(number, outcome, 1, 0 if outcome == SERVED else int(age_s))
            if outcome not in (None, WAITING) or age_s > FOLLOWED_S:
                continue
            if age_s >= PATIENCE_S:  # Old long polls must leave room for the connections since the last success.
                predates_success = self._now - age_s < self._tallies[ALL].served_at
                slow[predates_success] += 1
                if slow[predates_success] > WAITING_MAX:
                    continue
                self._slow[connection.slot] = outcome
            further.append(connection.slot)
        return further

    def count_datagrams(self, counts: Mapping[int, Mapping[str, int]], has_replies: bool) -> None:
        """Count one second's new UDP flows, by member and under ALL. `has_replies` includes those in older flows."""
        for number, second in counts.items():
            answered = second.get("answered", 0)
            if answered and number != ALL and number not in self._tallies:
                continue
            self._count(number, SERVED, answered)
            self._count(number, NO_DATAGRAM, second.get("begun", 0) - answered)
        if has_replies:
            self._tallies[ALL].served_at = self._now

    def _count(self, number: int, outcome: Outcome, count: int, age_s: int = 0) -> None:
        has_room = len(self._tallies) <= (TALLIES_MAX if isinstance(outcome, Failure) else TALLIES_FEW)
        if count <= 0 or not (has_room or number in self._tallies or number == ALL):
            return
        tally, began = self._tallies[number], self._now - age_s
        if number == ALL and not self.faults:
            self._usual[outcome] += count
        if outcome == SERVED:
            tally.served_at = self._now
        # A client may give up after minutes. If nothing has succeeded meanwhile, that counts in a second that is kept.
        second = max(began, self._now - KEPT_S // 2) if began > tally.served_at else began
        tally.seconds[second][outcome] += count
        if isinstance(outcome, Failure):
            tally.failed_at.add(second)

    def conclude(self, service: Service, owners: Collection[int]) -> None:
        """End a second, and update `faults`. `owners` are the members that get new flows now."""
        whole = self._tallies[ALL]
        for number, tally in list(self._tallies.items()):
            for second in [second for second in tally.seconds if second <= self._now - KEPT_S]:
                del tally.seconds[second]
                tally.failed_at.discard(second)
            is_needed = tally.failed_at if len(self._tallies) > TALLIES_FEW + 1 else tally.seconds
            if number != ALL and not (is_needed and number in owners):
                del self._tallies[number]
        found = (
            (number, self._total_fault(number, service) or self._partial_fault(number)) for number in self._tallies
        )
        faults = {number: fault for number, fault in found if fault}
        if shared := faults.pop(ALL, None):  # Each member may have too few connections for a fault of its own.
            for number, tally in self._tallies.items():
                if (
                    number != ALL and (share := tally.share(shared, tally)) >= (shared.share or 1) / 2
                ):  # It has its part.
                    faults.setdefault(number, shared if shared.is_total else shared._replace(share=share))
            faults |= {ALL: shared} if faults else {}
        if faults and not self.faults:  # The failures that have led to the report are not usual either.
            self._usual -= _failures(whole.between(min(fault.first for fault in faults.values()), self._now))
        if self._usual.total() > USUAL_MAX:
            self._usual = Counter({outcome: count // 2 for outcome, count in self._usual.items()})
        self.faults, self._reported_at = faults, self._now if faults else self._reported_at
        self._now += 1

    def share_of_service(self, number: int) -> float:
        """Return the share of the service's connections that a faulty member has failed."""
        return self._tallies[number].share(self.faults[number], self._tallies[ALL])

    def _total_fault(self, number: int, service: Service) -> Fault | None:
        """Judge the connections of a member, or of ALL, since its last success."""
        tally, reported = self._tallies[number], self.faults.get(number)
        seconds = sorted(second for second in tally.failed_at if second > tally.served_at)
        outcomes = tally.between(seconds[0], self._now - REPLY_S) if seconds else Counter()
        if not (failures := _failures(outcomes)):
            return None
        failure = max(failures, key=failures.__getitem__)
        # Scans may be among the outcomes. But certain failures hit scans too, so a lower share is a partial fault.
        share_min = 0.9 if failure.evidence == Evidence.CERTAIN else 0.5
        strong = _failures(outcomes, Evidence.CERTAIN, Evidence.STRONG).total()
        is_clear = strong >= max(FAILURES_MIN, share_min * outcomes.total())
        is_new = _is_spread(seconds) and (is_clear or self._is_beyond_chance(number, service, seconds[0]))
        return Fault(failure, None, seconds[0], seconds[-1]) if is_new or (reported and reported.is_total) else None

    def _partial_fault(self, number: int) -> Fault | None:
        """Judge the share of certain failures, among the connections that are old enough to have shown one."""
        tally, settled = self._tallies[number], self._now - int(SETTLED_S) - 1
        seconds = sorted(
            at for at in tally.failed_at if at <= settled and _failures(tally.seconds[at], Evidence.CERTAIN)
        )
        if not seconds:
            return None
        outcomes = tally.between(seconds[0], seconds[-1])
        failures = _failures(outcomes, Evidence.CERTAIN)
        lost, share = failures.total(), failures.total() / outcomes.total()
        is_new = _is_spread(seconds) and lost >= max(SHARED_MIN, SHARE_MIN * tally.between(0, settled).total())
        has_ended = (1 - share) ** tally.between(seconds[-1] + 1, settled)[SERVED] < CHANCE
        if (is_new or number in self.faults) and not has_ended:
            return Fault(max(failures, key=failures.__getitem__), share, seconds[0], seconds[-1])
        return None

    def _is_beyond_chance(self, number: int, service: Service, first: int) -> bool:
        """Return whether so many connections in a row would hardly go unanswered on a healthy day.

        A service is compared with its past. A member is also compared with the others, which have the same clients.
        """
        tally = self._tallies[number]
        own = tally.between(first, self._now)
        answered = _answered_share(self._usual - own, _credit(service, own))
        if number != ALL:
            answered = min(answered, _answered_share(self._tallies[ALL].between(first, self._now) - own))
        silent = _failures(tally.between(first, self._now - REPLY_S), Evidence.WEAK).total()
        return answered > (0.5 if number == ALL else 0.1) and (1 - answered) ** silent < CHANCE


def _failures(outcomes: Counter[Outcome], *kinds: Evidence) -> Counter[Failure]:
    """Return the failures among some outcomes, or only those with these kinds of evidence."""
    failures = ((outcome, count) for outcome, count in outcomes.items() if isinstance(outcome, Failure))
    return Counter({failure: count for failure, count in failures if not kinds or failure.evidence in kinds})


def _is_spread(seconds: Sequence[int]) -> bool:
    return len(seconds) >= SPREAD_S and seconds[-1] - seconds[0] >= SPREAD_S


def _answered_share(outcomes: Counter[Outcome], credit: int = 0) -> float:
    served = max(0, outcomes[SERVED] + credit)
    return min(ANSWERED_MAX, served / (served + _failures(outcomes, Evidence.WEAK).total() + 1))


def _credit(service: Service, outcomes: Counter[Outcome]) -> int:
    """Return how many answers to add to those that a service was seen to give, when judging these outcomes.

    A negative number means that the service must first have given that many.
    """
    if NO_DATAGRAM in outcomes:
        return CREDIT * (service.port in ANSWERING_PORTS)
    if service.port in SERVER_FIRST_PORTS:
        return CREDIT
    if 2 * outcomes[WAITING] > _failures(outcomes).total():  # Long polls look the same, also after a few quick answers.
        return -2 * CREDIT
    has_protocol = service.server_names or (service.check and (service.check.protocol or service.check.has_path))
    return CREDIT * bool(has_protocol or service.port in CLIENT_FIRST_PORTS)
