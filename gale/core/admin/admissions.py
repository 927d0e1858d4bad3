"""Decides which machine or person may use a name, from the records in `ClusterState.admissions`.

Load balancers decide before they propose. The log only compares versions, so of two rival changes the first one wins.

An agent without a certificate owns its name by the key that it has made for itself. A certificate vouches for its name
instead, until that name is revoked, or a load balancer that had the authority's key is removed. From then on, it counts
only if its key is recorded.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from enum import Enum, auto
from itertools import islice
from typing import NamedTuple

from gale.core.state.cluster_state import MAX_NODES, Admission, ClusterState, Phase
from gale.core.state.commands import REPORT_BYTES_MAX, SetAdmissions
from gale.core.state.state_builder import StateBuilder
from gale.core.text.host_port import host_of
from gale.core.versions import ADMISSIONS_SINCE
from gale.errors import REVOKED

ANYWHERE = "*"
KEYS_MAX = 16  # for one name
RECORDS_MAX = 2 * MAX_NODES  # Beyond this, the oldest records of forgotten nodes and of tokens are dropped.
PEOPLE = ("operator", "reader")


class Channel(Enum):
    """A Channel says how a caller has come, which may speak for it."""

    CERTIFICATE = auto()
    ADMIN = auto()  # It runs on this load balancer, as root or in the group gale.
    LOCAL_USER = auto()  # It has the address of another load balancer, as every user there does.
    PRIVATE = auto()  # It comes through a private interface that serves no clients.
    ELSEWHERE = auto()


class Caller(NamedTuple):
    """A Caller uses a name. `key` identifies the key that it has proved, and is empty if it has none."""

    role: str
    name: str
    key: str = ""
    address: str = ""
    channel: Channel = Channel.CERTIFICATE


def admission_of(state: ClusterState | StateBuilder, role: str, name: str) -> Admission:
    """Return a name's record. A node that has none yet is bound to its address."""
    if record := state.admissions.get(f"{role} {name}"):
        return record
    node = state.nodes.get(name) if role == "node" else None
    return Admission(f"{role} {name}", address=node.info.address if node else "")


def with_key(record: Admission, key: str, address: str = "") -> Admission:
    """Return the record in which the name belongs to this key as well."""
    keys = record.keys if key in record.keys else (*record.keys, key)[-KEYS_MAX:]
    revoked = tuple(other for other in record.revoked if other != key)
    return replace(record, keys=keys, revoked=revoked, address=address or record.address)


def handed_over(record: Admission, address: str = "") -> Admission:
    """Return the record in which the name is left to the next caller from `address`, or without one to nobody."""
    revoked = (*record.revoked, *record.keys)[-KEYS_MAX:]
    return replace(record, keys=(), revoked=revoked, address=address, closed=record.closed or not address)


def accepts_only_recorded(state: ClusterState) -> bool:
    """Return whether a load balancer was removed, and the others can record certificates."""
    was_removed = state.revoked or "authority" in state.admissions
    return bool(was_removed) and not state.why_unsupported(ADMISSIONS_SINCE)


def why_refused(state: ClusterState, caller: Caller, has_authority: bool = False, owner_reports: bool = False) -> str:
    """Return why a caller may not use its name, or an empty string if it may.

    `has_authority` says that load balancers have the authority's key, and `owner_reports` that an agent with one of the
    name's keys is connected.
    """
    role, name, key, address, channel = caller
    record = admission_of(state, role, name)
    if key in state.revoked:
        return f"{role} {name} was removed from the cluster, and {REVOKED}"
    if key in record.keys or _is_left_to(record, address):
        return ""
    admit = f"run gale-ctl node admit {name} on a load balancer"
    is_at_home = role == "node" and bool(record.keys) and address == _home(state, record, name)
    if channel is Channel.CERTIFICATE:
        if role == "lb" and any((host_of(entry.address), entry.key) == (name, key) for entry in state.roster.entries):
            return ""
        if key in record.revoked:
            return f"{role} {name} was removed, and {REVOKED}{f': {admit}' if role == 'node' else ''}"
        if (record.closed and not is_at_home) or (has_authority and accepts_only_recorded(state)):
            remedy = "if you trust it, run gale-ctl tls admit FILE on a load balancer"
            return f"after a removal, only recorded certificates count, and this one of {role} {name} is not: {remedy}"
        return ""
    if (invited := state.mesh.get(name)) and invited.key and invited.address == address:
        return ""
    if not (record.version or record.address):
        if channel in (Channel.ADMIN, Channel.PRIVATE) or _is_configured(state, name, address):
            return ""
        return f"it is new, and does not come through a private interface without clients: to accept it, {admit}"
    if not (record.keys or record.address):
        return f"it was removed: to let it back in, {admit}"
    # A reinstalled server has a new key. It may serve, but does not get the name: it may only have taken the address.
    if is_at_home and not (owner_reports or key in record.revoked or channel is Channel.LOCAL_USER):
        return ""
    return _name_is_taken(state, record, name)


def why_unlisted(state: ClusterState, caller: Caller, configured: Collection[str]) -> str:
    """Refuse a load balancer that is missing from a hand-written list. It may have left before keys were recorded."""
    if caller.role == "lb" and configured and caller.name not in map(host_of, (*state.members, *configured)):
        return f"{caller.name} is not on the list of load balancers"
    return ""


def restored_records(saved: Mapping[str, Admission], running: ClusterState) -> dict[str, Admission]:
    """Return the records after a restore.

    A rebuilt cluster starts with a roster of one machine, and must not take the backup's others for removed.
    """
    if running.roster.version:
        saved = {name: record for name, record in saved.items() if not (name.startswith("lb ") and record.address)}
    return {**saved, **running.admissions}


def why_not_certified(state: ClusterState, name: str, key: str, address: str) -> str:
    """Return why a token must not get this key a node's certificate, or an empty string if it may."""
    record, node = admission_of(state, "node", name), state.nodes.get(name)
    if node and node.phase.forwards and node.info.address != address:
        return f"node {name} runs at {node.info.address}: choose another --name, or stop it first"
    if key in record.keys or _is_left_to(record, address):
        return ""
    if key in record.revoked:
        return f"node {name} was removed: run gale-ctl node admit {name} on a load balancer, and join again"
    is_reinstalled = record.keys and address == _home(state, record, name) and not (node and any(node.checks.values()))
    return "" if is_reinstalled or not (record.keys or record.address) else _name_is_taken(state, record, name)


def after_use(state: ClusterState, caller: Caller) -> Admission | None:
    """Return the record to propose now that a caller has been accepted, or None if it needs no change."""
    role, name, key, address, channel = caller
    record = admission_of(state, role, name)
    if key in record.keys or role == "lb" or len(record.keys) == KEYS_MAX:
        return None
    is_first = _is_left_to(record, address) and channel is not Channel.LOCAL_USER
    if key and (is_first or channel in (Channel.CERTIFICATE, Channel.ADMIN)):
        return with_key(record, key, address if role == "node" else "")
    return replace(record, address=address) if record.address == ANYWHERE else None


def load_balancer_records(
    state: ClusterState, me: str, key: str, configured: Collection[str], has_authority: bool
) -> Iterator[Admission]:
    """Yield the record of this load balancer's own key, and the revocations of those that have left the list."""
    if me not in state.members:
        return
    yield with_key(admission_of(state, "lb", host_of(me)), key, me)
    listed = {f"lb {host_of(address)}" for address in (*state.members, *configured)}
    for record in state.admissions.values():
        if record.name.startswith("lb ") and record.address and record.name not in listed:
            yield from [Admission("authority", closed=True)] if has_authority else ()
            yield handed_over(record)


def changed_records(state: ClusterState, records: Collection[Admission]) -> tuple[Admission, ...]:
    """Return those of the records that differ from the state's, each with its next version."""
    return tuple(
        replace(record, version=record.version + 1)
        for record in records
        if (known := state.admissions.get(record.name)) is None or replace(record, version=known.version) != known
    )


def in_batches(records: Iterable[Admission]) -> Iterator[tuple[Admission, ...]]:
    """Divide records into groups that fit into an entry of the log."""
    batch, size = list[Admission](), 0
    for record in records:
        batch.append(record)
        size += 32 + len(record.name) + sum(2 + len(key) for key in (*record.keys, *record.revoked))
        if size > REPORT_BYTES_MAX:
            yield tuple(batch)
            batch, size = [], 0
    if batch:
        yield tuple(batch)


def set_admissions(draft: StateBuilder, command: SetAdmissions) -> str:
    """Store each record whose version follows the present one. Returns an error, or an empty string."""
    if reason := draft.state.why_unsupported(ADMISSIONS_SINCE):
        return reason
    records = dict(draft.admissions)
    for record in command.records:
        known = records.get(record.name, Admission(record.name))
        if record.version == known.version + 1:
            records.pop(record.name, None)  # The records stay in the order of their last change.
            records[record.name] = record
            if command.audit.who:
                why = f": {command.audit.why}" if command.audit.why else ""
                after = "admitted" if record.keys or record.address else "revoked"
                draft.record(record.name, f"{len(known.keys)} keys", after, f"an operator asks for it{why}")
    unused = (name for name in records if name.startswith(("node ", "token ")) and name[5:] not in draft.nodes)
    for name in list(islice(unused, max(0, len(records) - RECORDS_MAX))):
        del records[name]
    draft.admissions = records
    return ""


def _is_left_to(record: Admission, address: str) -> bool:
    return not record.keys and bool(address) and record.address in (address, ANYWHERE)


def _home(state: ClusterState, record: Admission, name: str) -> str:
    """Return the address at which the owner of a node's name was seen last."""
    return state.nodes[name].info.address if record.keys and name in state.nodes else record.address


def _name_is_taken(state: ClusterState, record: Admission, name: str) -> str:
    return (
        f"its name belongs to another machine, last at {_home(state, record, name)}: give it a name of its own, or run"
        f" gale-ctl node admit {name} on a load balancer to let it replace that machine"
    )


def _is_configured(state: ClusterState, name: str, address: str) -> bool:
    """Return whether the configuration names an agent, or has listed its machine until the agent was to take over."""
    shared, node = state.shared, state.node_at(address)
    was_listed = node and node.info.agentless and node.phase is not Phase.LEFT
    return bool(was_listed or name in shared.listed or shared.services_naming(name, address))
