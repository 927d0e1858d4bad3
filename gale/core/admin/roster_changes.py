"""Applies a new roster to the state, and chooses the changes of the roster that need no operator."""

from gale.core.cluster.roster import VOTER, Roster, RosterEntry
from gale.core.state.cluster_state import ClusterState
from gale.core.state.commands import SetRoster
from gale.core.state.state_builder import StateBuilder

CHANGED_MEANWHILE = "the list of load balancers has changed in the meantime: try again"


def set_roster(draft: StateBuilder, command: SetRoster) -> str:
    """Put a roster in force, and revoke the keys that it no longer has. Returns an error, or an empty string.

    Whether the roster takes effect must depend on `Roster.follows` alone, because replicas predict it from their logs.
    """
    before, after = draft.roster, command.roster
    if not after.follows(before):
        return "" if after == before else CHANGED_MEANWHILE
    put_roster(draft, after, command.audit.why)
    return ""


def put_roster(draft: StateBuilder, after: Roster, why: str, cause: str = "") -> None:
    """Replace the roster without any check. `cause` replaces the usual causes in the events."""
    before = draft.roster
    for address in sorted({*before.addresses, *after.addresses}):
        old, new = before.entry(address), after.entry(address)
        if old != new:
            text = ": ".join(filter(None, (cause or _cause(old, new), why)))
            draft.record(f"load balancer {address}", old.role if old else "none", new.role if new else "removed", text)
    draft.roster = after
    draft.revoked |= {entry.key for entry in before.entries} - {entry.key for entry in after.entries}


def _cause(old: RosterEntry | None, new: RosterEntry | None) -> str:
    if new is None:
        return "its certificate is revoked"
    if new.role == VOTER:
        return "it has caught up with the log" if old else "it starts the cluster"
    return "an operator removes it" if old and old.role != new.role else "it asks to join"


def next_roster(state: ClusterState, me: RosterEntry, *, leads: bool, forwards: bool) -> Roster | None:
    """Return the roster that a load balancer should propose, or None. It must have caught up with the log.

    A new load balancer proposes its own promotion, which proves that it works and reaches the leader. The leader drops
    one that is leaving once that has no floating address left, or is dead. It never drops itself: the others might not
    learn that this was committed, and would wait for its vote.
    """
    roster = state.roster
    if not roster.version:
        return roster.with_entry(RosterEntry(me.address, me.key, VOTER)) if leads and state.birth else None
    if roster.entry(me.address) == me and forwards and me.address in state.load_balancers:
        return roster.with_role(me.address, VOTER)
    if not leads:
        return None
    holders = {address for floating in state.floating.values() for address in (floating.holder, floating.to)}
    for address in roster.leaving:
        known = state.load_balancers.get(address)
        if address != me.address and not (address in holders and known and known.alive):
            return roster.without(address)
    return None
