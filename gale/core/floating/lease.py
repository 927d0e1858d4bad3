"""Leases of floating addresses: until when a holder may answer for one, and when another one may.

Every load balancer asks the leader every 50 ms. Times are milliseconds of each machine's monotonic clock.
"""

from collections.abc import Callable
from dataclasses import dataclass

from gale.core.floating.assignment import LoadBalancerReadiness
from gale.core.state import ClusterState

LEASE_MS = 400
"""A lease ends so long after the holder's request, less the age of the leader's majority.

It never counts from the arrival of the grant: a process that stood still reads old grants when it goes on."""
ENDED_MS = 480
"""When the leader has granted no lease on an address for so long, every lease on it has ended.

A new leader counts from its election: a majority followed the last one before that, and grants count from there. This
is longer than a lease because clocks differ in speed: chrony corrects one by up to a twelfth."""
ALIVE_MS = 250
"""A load balancer that was heard within this time is alive."""
STALL_MS = 200
"""After such a gap between two turns the leader counts anew: the silence was its own."""


@dataclass(frozen=True, slots=True)
class LeaseRequest:
    """Every load balancer sends it to the leader, also without an address."""

    term: int
    sent_ms: int  # the sender's time
    leader_ms: int  # the leader's time in the last grant of this term; 0: there was none
    ineligible: str = ""  # why the sender must not be given addresses; empty if it may be


@dataclass(frozen=True, slots=True)
class LeaseGrant:
    term: int
    sent_ms: int  # the leader's time
    request_ms: int  # the time in the request
    age_ms: int = 0  # since when the leader knows of its majority
    assignments: tuple[
        int, ...
    ] = ()  # of addresses: indexes of entries, so that a holder with an old log gets no lease


class HeldLeases:
    """The leases of one load balancer."""

    def __init__(self) -> None:
        self._until_ms: dict[int, int] = {}

    def take(self, grant: LeaseGrant, now_ms: int) -> bool:
        """Whether it has an assignment for which there was no lease."""
        until_ms = min(grant.request_ms, now_ms) - grant.age_ms + LEASE_MS
        new = any(self.until_ms(index) <= now_ms < until_ms for index in grant.assignments)
        self._until_ms = {index: end_ms for index, end_ms in self._until_ms.items() if end_ms > now_ms}
        for index in grant.assignments:
            self._until_ms[index] = max(until_ms, self.until_ms(index))
        return new

    def until_ms(self, assignment: int) -> int:
        """0 without a lease."""
        return self._until_ms.get(assignment, 0)


@dataclass(slots=True)
class _Peer:
    request: LeaseRequest
    received_ms: int
    eligible_since_ms: int | None = None


class LeaseGranter:
    """What the leader of one term knows, and has granted."""

    def __init__(self, term: int, now_ms: int) -> None:
        """`now_ms`: after the election."""
        self.term = term
        self._updated_ms = now_ms
        self._peers: dict[str, _Peer] = {}
        # Address -> index of its assignment, and when a lease on that was granted last.
        self._renewed_ms: dict[str, tuple[int, int]] = {}
        # Address -> index of the assignment that is being taken away.
        self._withheld: dict[str, int] = {}

    def update(self, state: ClusterState, now_ms: int) -> None:
        """At every turn of the leader: note assignments that are new to it, as if a lease had just been granted."""
        stood_still = now_ms - self._updated_ms > STALL_MS
        self._updated_ms = now_ms
        self._renewed_ms = {
            name: (floating.index, now_ms)
            if stood_still or self._renewed_ms.get(name, (0, 0))[0] != floating.index
            else self._renewed_ms[name]
            for name, floating in state.floating.items()
        }
        self._withheld = {
            name: index
            for name, index in self._withheld.items()
            if name in state.floating and state.floating[name].index == index
        }

    def receive_request(self, peer: str, request: LeaseRequest, now_ms: int) -> None:
        """Note a request of this term. Those of a peer come in order."""
        known, eligible_since_ms = self._peers.get(peer), None
        if not request.ineligible and self._receives_grants(request, now_ms):
            lasts = known is not None and now_ms - known.received_ms <= ENDED_MS
            eligible_since_ms = (
                known.eligible_since_ms if known and lasts and known.eligible_since_ms is not None else now_ms
            )
        self._peers[peer] = _Peer(request, now_ms, eligible_since_ms)

    def majority_confirmed_ms(self, decide: Callable[[frozenset[str]], bool]) -> int | None:
        """The last time at which a majority is known to have followed this leader; None if there is none yet. `decide`:
        whether the leader and these load balancers are a majority."""
        times = {peer: known.request.leader_ms for peer, known in self._peers.items() if known.request.leader_ms}
        for at_ms in sorted(set(times.values()), reverse=True):
            if decide(frozenset(peer for peer, time_ms in times.items() if time_ms >= at_ms)):
                return at_ms
        return None

    def grant(self, state: ClusterState, holder: str, majority_confirmed_ms: int | None, now_ms: int) -> LeaseGrant:
        """Answer the holder's last request. `majority_confirmed_ms`: None while the leader may grant nothing."""
        request = self._peers[holder].request
        assignments: list[int] = []
        if majority_confirmed_ms is not None and self._receives_grants(request, now_ms):
            for name, floating in state.floating.items():
                if floating.holder == holder and not floating.to and name not in self._withheld:
                    self._renewed_ms[name] = (floating.index, now_ms)
                    assignments.append(floating.index)
        age_ms = max(0, now_ms - majority_confirmed_ms) if majority_confirmed_ms is not None else 0
        return LeaseGrant(self.term, now_ms, request.sent_ms, age_ms, tuple(assignments))

    def withhold(self, address: str, assignment: int) -> None:
        """Grant no more leases on an address, because it is being taken away."""
        self._withheld[address] = assignment

    def readiness(self, now_ms: int) -> LoadBalancerReadiness:
        """For the next decision (floating.py)."""
        alive = {peer: known for peer, known in self._peers.items() if now_ms - known.received_ms <= ALIVE_MS}
        return LoadBalancerReadiness(
            eligible_ms={
                peer: now_ms - known.eligible_since_ms
                for peer, known in alive.items()
                if known.eligible_since_ms is not None
            },
            ineligible={peer: known.request.ineligible for peer, known in alive.items() if known.request.ineligible},
            ended_ms={
                name: now_ms - at_ms for name, (_, at_ms) in self._renewed_ms.items() if now_ms - at_ms >= ENDED_MS
            },
            withheld=frozenset(self._withheld),
        )

    def _receives_grants(self, request: LeaseRequest, now_ms: int) -> bool:
        """Whether the leader's grants reach the sender. One that is deaf must not keep its addresses."""
        return now_ms - request.leader_ms <= LEASE_MS
