"""Proposes and applies the steps that replace the signing key (cluster/signing_keys.py)."""

from gale.core.cluster.signing_keys import SETTLED, SigningKeys
from gale.core.state.cluster_state import ClusterState
from gale.core.state.commands import SECRET_BYTES, RotateKey
from gale.core.state.outcome import Applied, Outcome, Rejected
from gale.core.state.state_builder import StateBuilder
from gale.core.versions import KEY_ROTATION_SINCE


def keys_in_force(state: ClusterState) -> SigningKeys:
    """Return the keys to use. While a load balancer is too old to know them, all sign with the cluster's secret."""
    return state.signing if _all_can_rotate(state) else SigningKeys()


def is_rotation_due(state: ClusterState, time_ms: int) -> bool:
    """Return whether the leader should propose the next step.

    It waits for load balancers that it cannot reach, because those depend on beacons with the keys that they have.
    """
    if not state.secret or not state.signing.is_step_due(len(state.revoked), time_ms):
        return False
    return _all_can_rotate(state) and all(load_balancer.alive for load_balancer in state.load_balancers.values())


def rotate_key(draft: StateBuilder, command: RotateKey) -> Outcome:
    """Take one step. Neither an event nor the outcome reveals a key."""
    if command.stage != draft.signing.stage:
        return Rejected("this step in the change of the signing key has been taken already")
    if len(command.secret) != SECRET_BYTES:
        return Rejected(f"a signing key of {len(command.secret)} bytes: it must have {SECRET_BYTES}")
    draft.signing = draft.signing.after_step(command.secret, len(draft.revoked), command.time_ms)
    if draft.signing.stage == SETTLED:
        draft.record("signing key", "valid", "changed", "a removed load balancer knew the previous one")
    return Applied(draft.new_events())


def _all_can_rotate(state: ClusterState) -> bool:
    return not state.why_unsupported(KEY_ROTATION_SINCE)
