"""Defines the list of load balancers of a cluster that manages that list itself, and the rules for changing it.

The list is called the roster, and lives in the log. A load balancer goes through three roles:

    added ──> joining ──has caught up──> voter ──an operator removes it──> leaving ──has handed over──> dropped

Only voters count for a majority, so a join that fails or a machine that is on its way out never costs the quorum.

A command carries the whole next roster, and takes effect only if its version follows the present one. Whether it does
therefore depends on nothing but the rosters before it, and a replica knows that as soon as the entry is in its log. It
need not know whether the entry is committed: to be elected, and to commit, it needs a majority of the voters of the
roster that it has applied, and of every later one in its log. A roster is committed by a majority of the roster before
it. So either a candidate has the last committed roster, and needs a majority of that like every other candidate, or it
lacks an entry that is held by a majority whose votes it needs.
"""

from collections.abc import Collection, Iterable, Set
from dataclasses import dataclass, replace

from gale.core.membership import MEMBERS_MAX

JOINING, VOTER, LEAVING = "joining", "voter", "leaving"


@dataclass(frozen=True, slots=True)
class Seat:
    """A Seat is one load balancer's entry in the roster."""

    address: str  # "IP:PORT" of its Raft port
    key: str  # This identifies the key in its certificate, which is revoked when the seat is dropped.
    role: str = JOINING


@dataclass(frozen=True, slots=True)
class Roster:
    """A Roster lists the load balancers, sorted by address. Version 0 is empty: the list is in each lb.toml then."""

    version: int = 0
    seats: tuple[Seat, ...] = ()

    @property
    def addresses(self) -> tuple[str, ...]:
        return tuple(seat.address for seat in self.seats)

    @property
    def voters(self) -> tuple[str, ...]:
        return self._in_role(VOTER)

    @property
    def joining(self) -> tuple[str, ...]:
        return self._in_role(JOINING)

    @property
    def leaving(self) -> tuple[str, ...]:
        return self._in_role(LEAVING)

    def seat(self, address: str) -> Seat | None:
        return next((seat for seat in self.seats if seat.address == address), None)

    def may_hold_addresses(self, address: str) -> bool:
        """Return whether the roster lets a load balancer have floating addresses. Without a roster, all may."""
        return not self.version or address in self.voters

    def with_seat(self, seat: Seat) -> "Roster":
        """Return the next roster, in which this seat is new or replaces the one with its address."""
        seats = sorted((*self.without(seat.address).seats, seat), key=lambda seat: seat.address)
        return Roster(self.version + 1, tuple(seats))

    def with_role(self, address: str, role: str) -> "Roster":
        seats = (replace(seat, role=role) if seat.address == address else seat for seat in self.seats)
        return Roster(self.version + 1, tuple(seats))

    def without(self, address: str) -> "Roster":
        return Roster(self.version + 1, tuple(seat for seat in self.seats if seat.address != address))

    def follows(self, before: "Roster") -> bool:
        """Return whether this roster may replace `before`: it is the next version, and changes at most one voter."""
        return (
            self.version == before.version + 1
            and bool(self.voters)
            and len(set(self.addresses)) == len(self.seats) <= MEMBERS_MAX
            and len(set(self.voters) ^ set(before.voters)) <= 1
        )

    def _in_role(self, role: str) -> tuple[str, ...]:
        return tuple(seat.address for seat in self.seats if seat.role == role)


def successive(applied: Roster, proposed: Iterable[Roster]) -> list[Roster]:
    """Return the applied roster, and those of the `proposed` ones that take effect if they are committed in order."""
    rosters = [applied]
    for roster in proposed:
        if roster.follows(rosters[-1]):
            rosters.append(roster)
    return rosters


def adding(roster: Roster, revoked: Collection[str], address: str, key: str) -> Roster | None:
    """Return the roster in which a load balancer is joining, or None if it is listed with this key already.

    A join that has not finished may be repeated with another key. Raises ValueError if the load balancer cannot join.
    """
    _require_roster(roster)
    if key in revoked:
        raise ValueError(f"the key of {address} was revoked when it was removed: join with a new key")
    ip = address.rpartition(":")[0]
    seat = next((seat for seat in roster.seats if seat.address.rpartition(":")[0] == ip), None)
    if seat and seat.role == LEAVING:
        raise ValueError(f"{seat.address} is being removed: try again when gale-ctl cluster status no longer lists it")
    if seat and (seat.address, seat.key) == (address, key):
        return None
    if seat and (seat.role == VOTER or seat.address != address):
        raise ValueError(f"{seat.address} is in the cluster already: take it out with gale-ctl cluster remove {ip}")
    if any(other.key == key for other in roster.seats):
        raise ValueError(f"another load balancer has the key of {address}: join with a new key")
    if not seat and len(roster.seats) >= MEMBERS_MAX:
        raise ValueError(f"a cluster has at most {MEMBERS_MAX} load balancers: remove one first")
    return roster.with_seat(Seat(address, key))


def removing(roster: Roster, address: str, working: Set[str]) -> Roster | None:
    """Return the roster in which a load balancer is leaving, or None if it is leaving or gone already.

    `working` has the load balancers that can vote now. Raises ValueError if the rest would have no quorum.
    """
    _require_roster(roster)
    if address in roster.leaving or not roster.seat(address):
        return None
    after = roster.with_role(address, LEAVING)
    if not after.voters:
        raise ValueError(f"{address} is the last load balancer that votes: let another one join first")
    missing = [voter for voter in after.voters if voter not in working]
    if 2 * len(missing) >= len(after.voters):
        raise ValueError(
            f"without {address} the cluster would have no quorum, because {', '.join(missing)} cannot vote now:"
            " repair or remove that first"
        )
    return after


def failure_tolerance_warning(roster: Roster) -> str:
    """Return a warning if the cluster has two voters, which looks redundant but is not, or else an empty string."""
    if len(roster.voters) != 2:
        return ""
    return (
        "a third load balancer is needed to survive a failure: if one of these two fails, the other keeps forwarding,"
        " but has no quorum, so nothing can be changed; add one with gale-ctl cluster join"
    )


def _require_roster(roster: Roster) -> None:
    if not roster.version:
        raise ValueError(
            "this cluster was not made by gale-ctl cluster init: edit load_balancer_quorum.addresses in each lb.toml"
        )
