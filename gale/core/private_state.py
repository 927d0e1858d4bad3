"""Lets a load balancer without a quorum make all automatic decisions itself, by the usual rules.

It applies its own health reports, lookups and expiries to a private copy of the state, in which only its votes count.
The copy differs from the committed state only in nodes, slot tables, choices, bans, host names' addresses, and events.
Operators' commands never reach it.

When the quorum is back, the copy stays in force until the log agrees with it, so that no outdated verdict returns. The
halves of a split cluster may have judged differently. The one that keeps the floating address (floating/claims.py) then
reports its verdicts (health/verdict_reports.py), because the clients are there, and the other one discards its own.
Without clients, it reports no choice of a backup, and only the failures that outlast the partition.
"""

from collections.abc import Iterable, Iterator, Set
from dataclasses import replace
from enum import Enum, auto

from gale.core.apply import apply_in_steps
from gale.core.cluster.lost_majority import SEPARATOR
from gale.core.floating.reach import Reach
from gale.core.state import commands as c
from gale.core.state.cluster_state import BLOCKED, DOWN, MAX_TRANSITIONS, UP, ClusterState, Node, Votes
from gale.core.state.outcome import Outcome
from gale.core.steps import Steps

Automatic = c.Report | c.ReportMembers | c.Resolve | c.LiftBans | c.SlowStart | c.SetClock | c.StopWaiting
"""These are the commands that are applied to the private state while there is one."""

CLAIM_MS = 10_000  # It is clear by then who keeps a floating address.
CLAIM_GAP_MS = 2_000  # A stand-in whose claim is slow to be committed may stop answering for this long.
RECHECK_TIMEOUTS = 2  # Within so many times `checks_timeout`, checks and heartbeats notice that a partition has ended.


def apply_alone(state: ClusterState, me: str, command: c.Command) -> Steps[tuple[ClusterState, Outcome]]:
    """Apply a command as if the leader had lost all other load balancers."""
    only_me = {address: replace(known, alive=address == me) for address, known in state.load_balancers.items()}
    alone = replace(state, load_balancers=only_me, proposers={}, forgotten_epoch=0)
    new, outcome = yield from apply_in_steps(alone, c.Proposal(c.ProposalId(me, 1, 1), command), 0, 0)
    return replace(new, load_balancers={**state.load_balancers, me: new.load_balancers[me]}), outcome


def private_copy(committed: ClusterState, report: c.ReportVerdicts) -> Steps[ClusterState]:
    """Return the private state that consists of a committed one and of the verdicts that were reached since."""
    me, nodes = report.load_balancer, {}
    for name, node in committed.nodes.items():
        nodes[name] = _as_own_verdict(node, me, committed.shared.health.checks_before_routing)
        yield
    known = dict(committed.load_balancers)
    if committed.ignored(me):
        known[me] = replace(known[me], shared=committed.file)
    return (yield from apply_alone(replace(committed, nodes=nodes, load_balancers=known), me, report))[0]


def _as_own_verdict(node: Node, me: str, needed: int) -> Node:
    """Withdraw the votes in which this load balancer was outvoted. It casts them again if they are still true."""
    checks = {voter: count for voter, count in node.checks.items() if voter == me or node.info.agentless}
    if node.phase.forwards and (me in checks or node.info.agentless):
        checks[me] = needed
    elif checks.get(me, 0) >= needed:
        checks[me] = needed - 1
    results = {
        key: replace(votes, by={voter: vote for voter, vote in votes.by.items() if voter != me})
        for key, votes in node.results.items()
        if votes.by.get(me, "").replace(BLOCKED, DOWN) != votes.result
    }
    closed = {entry.check: replace(entry, load_balancer=me) for entry in node.refusing}
    return replace(node, checks=checks, results={**node.results, **results}, refusing=tuple(sorted(closed.values())))


def removed_privately(private: ClusterState, committed: ClusterState) -> Iterator[str]:
    """Yield the nodes that only the committed state uses, and such members as "NODE/KEY"."""
    for name, known in committed.nodes.items():
        if known.phase.forwards and (node := private.nodes.get(name)):
            if not node.phase.forwards:
                yield name
            for key, votes in node.results.items():
                if votes.result not in ("", UP) and known.results.get(key, Votes()).result in ("", UP):
                    yield f"{name}/{key}"


def has_private_events(state: ClusterState) -> bool:
    """Return whether this is a private state in which something has happened. Such events have no index in the log."""
    return bool(state.transitions) and not state.transitions[-1].index


class Handover(Enum):
    """A Handover is what becomes of a private state now that the quorum is back."""

    WAIT = auto()
    REPORT = auto()
    DISCARD = auto()


def handover(
    private: ClusterState,
    before: ClusterState,
    committed: ClusterState,
    me: str,
    *,
    had_clients: bool,
    answered_ago_ms: float,
    leased: Set[str],
    connected: Set[str],
    quorum_for_ms: int,
) -> Handover:
    """Decide whether a load balancer's own verdicts are the ones that the cluster should continue with.

    `before` is the committed state from when the quorum was lost. `answered_ago_ms` says when it last answered for a
    floating address, and `leased` has those that it serves with a lease again. `had_clients` says whether it has served
    a real client by these verdicts.
    """
    is_superseded = _has_continued_without(me, before, committed)
    if committed.floating and not committed.shared.routed:
        if leased == committed.floating.keys() and (had_clients or is_superseded):
            return Handover.REPORT
        if not leased:
            holders = {floating.to or floating.holder for floating in committed.floating.values()}
            is_claiming = answered_ago_ms < CLAIM_GAP_MS or me in holders
            may_get_address = is_claiming or not (is_superseded or holders <= connected)
            return Handover.WAIT if may_get_address and quorum_for_ms < CLAIM_MS else Handover.DISCARD
    if is_superseded:
        return Handover.DISCARD
    # If a peer has run all the time, the partition may have hidden servers from here, so they are checked again first.
    was_split = any(_epoch(before, peer) == _epoch(committed, peer) for peer in connected - {me})
    is_early = quorum_for_ms < RECHECK_TIMEOUTS * committed.shared.health.checks_timeout_ms
    return Handover.WAIT if was_split and is_early and any(removed_privately(private, committed)) else Handover.REPORT


def without_unused_choices(private: ClusterState, before: ClusterState, had_clients: bool) -> ClusterState:
    """Return what may be stored or reported of a private state. Clients stay only on a backup that they have used."""
    return private if had_clients else replace(private, choices=before.choices)


def outlasting_restart(
    stored: c.ReportVerdicts, before: ClusterState, committed: ClusterState, peers: Iterable[Reach]
) -> c.ReportVerdicts:
    """Return what new checks cannot find out again: the events, and the members that its clients have to stay with.

    Those members do not count if another load balancer has the clients now.
    """
    me, is_replaced = stored.load_balancer, any(claim.has_served for peer in peers for claim in peer.claims)
    counts = not (is_replaced or _has_continued_without(me, before, committed))
    return c.ReportVerdicts(0, me, events=stored.events, choices=stored.choices if counts else {})


def _has_continued_without(me: str, before: ClusterState, committed: ClusterState) -> bool:
    """Return whether other load balancers have kept the log up to date, as a majority or after a recovery."""
    if committed.birth != before.birth:
        return me not in committed.birth.rpartition(SEPARATOR)[2].split()
    events = [(event.subject, event.after) for event in committed.transitions if event.sequence > before.last_event]
    was_lost = (f"load balancer {me}", "dead") in events or len(events) == MAX_TRANSITIONS  # That event may be gone.
    return len(committed.members) > 2 and was_lost


def _epoch(state: ClusterState, load_balancer: str) -> int:
    """Return a number that changes with a load balancer's first proposal after each start."""
    return state.proposers.get(load_balancer, (0, 0))[0]
