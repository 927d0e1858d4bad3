"""Decides whether a load balancer may continue alone after the majority is lost, and which logs that makes obsolete.

`gale-ctl cluster recover` replaces the survivor's log by a snapshot of its state, in which it is the only voter. That
breaks Raft's rules, because the lost machines may have committed entries that the survivor lacks. The old log and the
new one must therefore never be mixed. A recovery appends its time and the survivor's address to the name of the log
(`ClusterState.birth`), and load balancers compare these names before they exchange anything else (handshake.py):

    equal names                      They have the same log.
    one name continues the other     The log with the shorter name is obsolete. Its owner saves it and starts over.
    they fork, and one is temporary  That one is obsolete. If both are temporary, the one recovered earlier is.
    otherwise                        Both were recovered for good, or they are two clusters. An operator has to choose.

A temporary recovery gives nobody up. The others only lose their votes, until they have copied the new log. It also puts
the end of the survivor's old log into the name, from which the others can see whether they had any further changes.
"""

import re
from collections.abc import Callable, Collection, Mapping, Set
from dataclasses import dataclass, replace

from gale.core.cluster.roster import JOINING, LEAVING, VOTER, Roster

SEPARATOR = ";"
_TEMPORARY = re.compile(r" temporary (\d{1,20}) (\d{1,20})$")

Position = tuple[int, int]
"""A Position has the term and the index of an entry of the log."""


def recovered_name(birth: str, time_ms: int, survivor: str, temporary_from: Position | None = None) -> str:
    """Return the name that a log gets when this load balancer recovers it."""
    mark = f" temporary {temporary_from[0]} {temporary_from[1]}" if temporary_from else ""
    return f"{birth}{SEPARATOR}{time_ms} {survivor}{mark}"


def was_recovered(birth: str) -> bool:
    return SEPARATOR in birth


def continues(birth: str, earlier: str) -> bool:
    """Return whether the log with the name `birth` came from the `earlier` one, through one or more recoveries."""
    return birth.startswith(earlier + SEPARATOR)


def replaces(birth: str, other: str) -> bool:
    """Return whether the log with the name `birth` makes the `other` one obsolete. Both sides get the same answer."""
    ours, theirs = birth.split(SEPARATOR), other.split(SEPARATOR)
    fork = next((at for at, (one, another) in enumerate(zip(ours, theirs, strict=False)) if one != another), None)
    if fork is None:
        return continues(birth, other)
    if fork == 0 or not all(map(_TEMPORARY.search, theirs[fork:])):
        return False
    is_later = (_named_at_ms(ours[fork]), ours[fork]) > (_named_at_ms(theirs[fork]), theirs[fork])
    return is_later or not all(map(_TEMPORARY.search, ours[fork:]))


def has_all_of(birth: str, earlier: str, up_to: Position) -> bool:
    """Return whether a temporary recovery has kept all that the `earlier` log had committed up to this position."""
    mark = _TEMPORARY.search(birth.removeprefix(earlier + SEPARATOR).partition(SEPARATOR)[0])
    return mark is not None and up_to <= (int(mark[1]), int(mark[2]))


def supersedes(birth: str, other: str) -> bool:
    """Return whether the log `birth` was founded or recovered after the `other` one.

    Clocks decide only if neither log makes the other obsolete.
    """
    if replaces(birth, other) or replaces(other, birth):
        return replaces(birth, other)
    return _named_at_ms(birth) > _named_at_ms(other)


def _named_at_ms(birth: str) -> int:
    try:
        return int(birth.rpartition(SEPARATOR)[2].partition(" ")[0])
    except ValueError:
        return 0


@dataclass(frozen=True, slots=True)
class LogStatus:
    """A LogStatus describes one load balancer's copy of the log."""

    birth: str
    last_term: int  # the term of its last entry
    last_index: int
    quorum: bool
    learner: bool

    def is_newer_than(self, other: "LogStatus") -> bool:
        if self.birth != other.birth:
            return replaces(self.birth, other.birth)
        return (self.last_term, self.last_index) > (other.last_term, other.last_index)


def why_not_recoverable(
    mine: LogStatus, others: Mapping[str, LogStatus], has_majority: Callable[[Set[str]], bool]
) -> str:
    """Return why a load balancer must not continue alone, or an empty string if it may.

    `others` has the load balancers that answer. `has_majority` says whether it can decide together with some of them.
    """
    if mine.quorum:
        return "the cluster has a quorum, so there is nothing to recover"
    for address, other in sorted(others.items()):
        if other.quorum:
            return f"{address} has a quorum: repair the connection between it and this load balancer instead"
    newest, newest_address = mine, ""
    for address, other in sorted(others.items()):
        if other.is_newer_than(newest):
            newest, newest_address = other, address
    if newest_address:
        return f"{newest_address} has a newer log: run gale-ctl cluster recover there"
    voting = {address for address, other in others.items() if not other.learner and other.birth == mine.birth}
    if voting and not mine.learner and has_majority(voting):
        return (
            f"this load balancer and {', '.join(sorted(voting))} are a majority, and can elect a leader: if they do"
            " not, see gale-ctl status, and repair or stop the others"
        )
    return ""


def where_to_recover(asked: str, logs: Mapping[str, LogStatus], voters: Collection[str]) -> tuple[str, str]:
    """Return the load balancer with the newest of these logs, and why even that one must not continue alone, if so."""
    best = asked
    for address, log in sorted(logs.items()):
        if log.quorum:
            return address, f"{address} has a quorum"
        if log.is_newer_than(logs[best]) or (log.birth and not logs[best].birth):  # An empty log has no name.
            best = address
    others = {address: log for address, log in logs.items() if address != best}
    if why_not_recoverable(logs[best], others, lambda voting: 2 * len({best, *voting} & {*voters}) > len(voters)):
        return best, "the load balancers that answer are a majority"
    return best, ""


def recovered_roster(roster: Roster, survivor: str, kept: Collection[str]) -> Roster:
    """Return the roster in which only the survivor votes. The `kept` load balancers join again, and the rest go."""
    entries = (
        replace(entry, role=VOTER if entry.address == survivor else JOINING)
        for entry in roster.entries
        if entry.address == survivor or (entry.address in kept and entry.role != LEAVING)
    )
    return Roster(roster.version + 1, tuple(entries))
