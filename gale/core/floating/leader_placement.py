"""Keeps Raft's leader away from the holders of floating addresses, so that a holder's death needs no election.

Three rules avoid that one load balancer becomes both: a leader is the last choice among equally good holders
(ranking.py), a holder is the last to campaign (gale/raft/voting.py), and a leader that stops hands over to a load
balancer without addresses. If it happens all the same, the leader hands over, unless an operator has chosen it.
"""

from gale.core.admin.admin_commands import HAND_OVER_REQUEST, LEADER
from gale.core.floating.assignment import RETURNED_MS, LoadBalancerReadiness
from gale.core.state.cluster_state import ClusterState
from gale.core.versions import LEADER_PLACEMENT_SINCE

ELECTED_WITHIN_MS = 10_000  # An election is the result of an operator's request if it follows within this time.


def better_leaders(state: ClusterState, than: str) -> list[str]:
    """Return the load balancers that would be better leaders than this one, because it has addresses and they do not.

    There are none in a pair, whose survivor has no quorum whoever led.
    """
    holders = {floating.to or floating.holder for floating in state.floating.values()}
    if than not in holders or len(state.load_balancers) < 3:
        return []
    able = (name for name in state.voters() if state.roster.may_hold_addresses(name))
    return sorted(name for name in able if name not in holders and name not in state.drained)


def successors(state: ClusterState, readiness: LoadBalancerReadiness, leader: str) -> list[str]:
    """Return the load balancers to which a working leader should hand over now.

    That can wait until the cluster is calm. An upgrade has its own order of leaders, and is left alone.
    """
    if state.why_unsupported(LEADER_PLACEMENT_SINCE) or any(floating.to for floating in state.floating.values()):
        return []
    is_calm = all(readiness.eligible_ms.get(name, 0) >= RETURNED_MS for name in state.voters())
    return better_leaders(state, leader) if is_calm else []


def ruled_out_by_operator(state: ClusterState, leader: str) -> frozenset[str]:
    """Return the load balancers that must not succeed this leader, because of an operator's latest request.

    A request for this leader rules out all others. A request for any other leader rules out the former one.
    """
    events = (event for event in reversed(state.transitions) if event.subject == LEADER)
    request = next(events, None)
    if request and request.after == leader:  # This is its election.
        elected_ms, request = request.time_ms, next(events, None)
        if request and elected_ms - request.time_ms > ELECTED_WITHIN_MS:
            return frozenset()
    if request is None or not request.after.startswith(HAND_OVER_REQUEST):
        return frozenset()
    return frozenset(state.load_balancers if request.after == HAND_OVER_REQUEST + leader else (request.before,))
