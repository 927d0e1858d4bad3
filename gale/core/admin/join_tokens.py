"""Keeps the tokens with which machines join the cluster, and decides whether a token admits a machine.

The state has only the hash of each token's secret, so neither the log nor a snapshot lets anybody join. A token for
nodes works until it expires or is revoked. One for load balancers admits one machine, which may repeat its join.
"""

import hashlib
import hmac
import re

from gale.core.admin.admissions import admission_of, with_key
from gale.core.cluster.roster import VOTER
from gale.core.state.cluster_state import Admission, ClusterState, JoinToken
from gale.core.state.commands import AddJoinToken, RevokeJoinToken
from gale.core.state.state_builder import StateBuilder

ROLES = {"lb": "load balancers", "node": "nodes"}
"""This maps the role in the certificates that a token is exchanged for to the words for such machines."""
TOKENS_MAX = 100
LIFETIME_MAX_MS = 366 * 24 * 3_600_000
_ID = re.compile(r"[0-9a-f]{8}")


def digest_of(secret: str) -> bytes:
    """Return the hash that the state keeps of a secret. Secrets have 128 random bits, so a fast hash is enough."""
    return hashlib.sha256(secret.encode()).digest()


def why_invalid(command: AddJoinToken | RevokeJoinToken) -> str:
    """Return what is wrong with a command whatever the state is, or an empty string."""
    if not _ID.fullmatch(command.id):
        return "a token's id has 8 hexadecimal digits: gale-ctl cluster token list shows them"
    if isinstance(command, RevokeJoinToken):
        return ""
    if command.role not in ROLES or len(command.digest) != hashlib.sha256().digest_size:
        return "a token needs the role lb or node, and the SHA-256 hash of its secret"
    if not 0 < command.for_ms <= LIFETIME_MAX_MS:
        return "a token must expire, after a year at the latest"
    return ""


def apply_token_command(draft: StateBuilder, command: AddJoinToken | RevokeJoinToken) -> str:
    """Add or revoke a token. Returns an error, or an empty string."""
    if reason := why_invalid(command):
        return reason
    subject, known = f"token {command.id}", draft.join_tokens.get(command.id)
    why = f": {command.audit.why}" if command.audit.why else ""
    if isinstance(command, RevokeJoinToken):
        if known:
            draft.join_tokens = {id_: token for id_, token in draft.join_tokens.items() if id_ != command.id}
            draft.record(subject, "valid", "revoked", f"an operator revokes it{why}")
        return ""
    if known:
        return "" if known.digest == command.digest else f"another token has the id {command.id}: try again"
    valid = {id_: token for id_, token in draft.join_tokens.items() if token.expires_ms > command.time_ms}
    if len(valid) >= TOKENS_MAX:
        return f"there are {TOKENS_MAX} valid tokens, which is the limit: revoke one, or use one for several machines"
    # The end follows from the proposer's clock and not from the state's, which may have been set too far ahead.
    token = JoinToken(command.role, command.digest, command.time_ms + command.for_ms)
    draft.join_tokens = {**valid, command.id: token}
    draft.record(subject, "none", "valid", f"an operator creates it for {ROLES[command.role]}{why}")
    return ""


def spent(state: ClusterState, id_: str, address: str, key: str) -> Admission:
    """Return the record that binds a token to a joining load balancer. Raises ValueError if another one has used it."""
    record, entry = admission_of(state, "token", id_), state.roster.entry(address)
    is_repeated = key in record.keys or (entry and entry.role != VOTER and entry.key in record.keys)
    if record.keys and not is_repeated:
        raise ValueError("the token has admitted a load balancer already: run gale-ctl cluster token create for each")
    return with_key(record, key)


def why_not_admitted(state: ClusterState, id_: str, secret: str, role: str, now_ms: int) -> str:
    """Return why a token does not admit a machine in this role, or an empty string if it does.

    A caller without the right secret learns nothing about the token, not even whether its id exists.
    """
    token = state.join_tokens.get(id_)
    create = f"run gale-ctl cluster token create{' --role node' if role == 'node' else ''} on a load balancer"
    if token is None or not hmac.compare_digest(token.digest, digest_of(secret)):
        return f"the token is wrong, was revoked or has expired: {create}"
    if token.expires_ms <= now_ms:
        return f"the token has expired: {create}"
    if token.role != role:
        return f"the token admits only {ROLES[token.role]}: {create}"
    return ""
