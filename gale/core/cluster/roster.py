"""Defines the list of load balancers of a cluster that manages that list itself, and the rules for changing it.

The list is called the roster. It is Raft's membership configuration, and lives in the log. A load balancer goes through
three roles, of which the first corresponds to Raft's learner:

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

from gale.core.cluster.membership import MEMBERS_MAX
from gale.core.text.host_port import host_of

JOINING, VOTER, LEAVING = "joining", "voter", "leaving"


@dataclass(frozen=True, slots=True)
class RosterEntry:
    """A RosterEntry describes one load balancer of the roster."""

    address: str  # "IP:PORT" of its Raft port
    key: str  # This identifies the key in its certificate, which is revoked when the entry is dropped.
    role: str = JOINING


@dataclass(frozen=True, slots=True)
class Roster:
    """A Roster lists the load balancers, sorted by address. Version 0 is empty: the list is in each lb.toml then."""

    version: int = 0
    entries: tuple[RosterEntry, ...] = ()

    @property
    def addresses(self) -> tuple[str, ...]:
        return tuple(entry.address for entry in self.entries)

    @property
    def voters(self) -> tuple[str, ...]:
        return self._in_role(VOTER)

    @property
    def joining(self) -> tuple[str, ...]:
        return self._in_role(JOINING)

    @property
    def leaving(self) -> tuple[str, ...]:
        return self._in_role(LEAVING)

    def entry(self, address: str) -> RosterEntry | None:
        return next((entry for entry in self.entries if entry.address == address), None)

    def may_hold_addresses(self, address: str) -> bool:
        """Return whether the roster lets a load balancer have floating addresses. Without a roster, all may."""
        return not self.version or address in self.voters

    def with_entry(self, entry: RosterEntry) -> "Roster":
        """Return the next roster, in which this entry is new or replaces the one with its address."""
        entries = sorted((*self.without(entry.address).entries, entry), key=lambda entry: entry.address)
        return Roster(self.version + 1, tuple(entries))

    def with_role(self, address: str, role: str) -> "Roster":
        entries = (replace(entry, role=role) if entry.address == address else entry for entry in self.entries)
        return Roster(self.version + 1, tuple(entries))

    def without(self, address: str) -> "Roster":
        return Roster(self.version + 1, tuple(entry for entry in self.entries if entry.address != address))

    def follows(self, before: "Roster") -> bool:
        """Return whether this roster may replace `before`: it is the next version, and changes at most one voter."""
        return (
            self.version == before.version + 1
            and bool(self.voters)
            and len(set(self.addresses)) == len(self.entries) <= MEMBERS_MAX
            and len(set(self.voters) ^ set(before.voters)) <= 1
        )

    def _in_role(self, role: str) -> tuple[str, ...]:
        return tuple(entry.address for entry in self.entries if entry.role == role)


def successive(applied: Roster, proposed: Iterable[Roster]) -> list[Roster]:
    """Return the applied roster, and those of the `proposed` ones that take effect if they are committed in order."""
    rosters = [applied]
    for roster in proposed:
        if roster.follows(rosters[-1]):
            rosters.append(roster)
    return rosters


class StillLeavingError(ValueError):
    """A load balancer cannot join before its removal has finished."""


def adding(roster: Roster, revoked: Collection[str], address: str, key: str) -> Roster | None:
    """Return the roster in which a load balancer is joining, or None if it is listed with this key already.

    A join that has not finished may be repeated with another key. Raises ValueError if the load balancer cannot join.
    """
    _require_roster(roster)
    if key in revoked:
        raise ValueError(
            f"the key of {address} was revoked when it was removed: run gale-ctl cluster reset there, and join again"
        )
    ip = host_of(address)
    entry = next((entry for entry in roster.entries if host_of(entry.address) == ip), None)
    if entry and entry.role == LEAVING:
        raise StillLeavingError(
            f"{entry.address} is being removed: try again when gale-ctl cluster status no longer lists it"
        )
    if entry and (entry.address, entry.key) == (address, key):
        return None
    if entry and (entry.role == VOTER or entry.address != address):
        raise ValueError(f"{entry.address} is in the cluster already: take it out with gale-ctl cluster remove {ip}")
    if any(other.key == key for other in roster.entries):
        raise ValueError(f"another load balancer has the key of {address}: join with a new key")
    if not entry and len(roster.entries) >= MEMBERS_MAX:
        raise ValueError(f"a cluster has at most {MEMBERS_MAX} load balancers: remove one first")
    return roster.with_entry(RosterEntry(address, key))


def removing(roster: Roster, address: str, working: Set[str]) -> Roster | None:
    """Return the roster in which a load balancer is leaving, or None if it is leaving or gone already.

    `working` has the load balancers that can vote now. Raises ValueError if the rest would have no quorum.
    """
    _require_roster(roster)
    if address in roster.leaving or not roster.entry(address):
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
    """Return a warning for a removal that leaves two voters, which are both needed for a quorum."""
    if len(roster.voters) != 2:
        return ""
    return (
        "if one of these two load balancers fails, the other keeps serving, but has no quorum, so it refuses"
        " operators' changes; to avoid that, add a third with the command that gale-ctl cluster token create prints"
    )


def _require_roster(roster: Roster) -> None:
    if not roster.version:
        raise ValueError(
            "this cluster was not made by gale-ctl cluster init: edit load_balancer_quorum.addresses in each lb.toml"
        )
