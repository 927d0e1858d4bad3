"""Chooses the next housekeeping command that a load balancer proposes to the Raft log.

Every load balancer announces its own version and configuration. The leader also records which load balancers are alive,
lifts expired bans, advances slow starts, shares the secret for the flow tables, and changes the signing key.
Health reports are made elsewhere.

A proposal follows from the difference between the actual situation and the committed state. A lost proposal is
therefore made again, and a committed one is not.
"""

from collections.abc import Set
from dataclasses import replace

from gale.core.balancing.slow_start import step_is_due
from gale.core.cluster.lost_majority import was_recovered
from gale.core.cluster.membership import next_list
from gale.core.replication.key_rotation import is_rotation_due
from gale.core.replication.log_limits import announced as as_announced
from gale.core.state.cluster_state import ClusterState
from gale.core.state.commands import Announce, Command, LiftBans, RotateKey, SetAlive, ShareSecret, SlowStart
from gale.core.state.legacy import config_to_announce
from gale.core.state.node_bans import why_ban_ends
from gale.core.versions import FLOATING_SINCE, SLOW_START_SINCE, parse_version


def next_proposal(
    state: ClusterState, me: Announce, *, leads: bool, connected: Set[str], time_ms: int, secret: bytes = b""
) -> Command | None:
    """Return the next command to propose, or None.

    `me` is how this load balancer announces itself. `leads` says that it is the leader and has a quorum, and
    `connected` has the load balancers that reply to the leader, itself included. `time_ms` is this machine's wall
    clock. `secret` has new random bytes, in case the load balancers still need a shared secret or a new key.
    """
    if not state.roster.version:
        present = [address for address, lb in state.load_balancers.items() if lb.members]
        me = replace(me, members=next_list(state.members, me.members, present, was_recovered(state.birth)))
    oldest = min(
        parse_version(version) for version in (me.version, *(lb.version for lb in state.load_balancers.values()))
    )
    me = replace(me, shared=as_announced(me.shared, me.members))
    if not state.config_in_log:
        me = replace(me, shared=config_to_announce(state, me.shared, me.version, oldest))
    committed = state.load_balancers.get(me.load_balancer)
    announced = (
        committed is not None
        and committed.api == me.api
        and committed.version == me.version
        and committed.shared == me.shared
        and committed.members == me.members
    )
    reference = state.reference
    is_reference = (
        reference is not None
        and reference.enforced == me.enforces
        and (state.config_in_log or reference.shared == me.shared)
    )
    if not announced or (leads and not (is_reference and state.leader == me.load_balancer)):
        return replace(me, time_ms=time_ms, leads=leads)
    if not leads:
        return None
    for address, load_balancer in sorted(state.load_balancers.items()):
        if load_balancer.alive != (address in connected):
            return SetAlive(time_ms, address, address in connected)
    if timed := timed_proposal(state, time_ms):
        return timed
    if secret and state.shared.floating and not state.secret and oldest >= FLOATING_SINCE:
        return ShareSecret(time_ms, secret)
    if secret and is_rotation_due(state, time_ms):
        return RotateKey(time_ms, state.signing.stage, secret)
    return None


def timed_proposal(state: ClusterState, time_ms: int) -> LiftBans | SlowStart | None:
    """Return the command that ends bans or advances slow starts, if one is due."""
    if _has_expired_ban(state, time_ms):
        return LiftBans(time_ms)
    return SlowStart(time_ms) if step_is_due(state, time_ms) and not state.why_unsupported(SLOW_START_SINCE) else None


def is_timed_proposal_due(state: ClusterState, time_ms: int) -> bool:
    """Return whether the mere passing of time will make the leader propose something by then."""
    return _has_expired_ban(state, time_ms) or step_is_due(state, time_ms) or is_rotation_due(state, time_ms)


def _has_expired_ban(state: ClusterState, time_ms: int) -> bool:
    """Return whether the ban of a client or of a node has ended."""
    banned = (node for node in state.nodes.values() if node.banned_until_ms is not None)
    return state.bans.next_expiry_ms <= time_ms or any(why_ban_ends(state, node, time_ms) for node in banned)
