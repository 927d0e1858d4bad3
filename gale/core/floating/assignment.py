"""Floating addresses: which load balancer holds which, and how that changes.

The log says who holds an address. A lease (lease.py) says until when the holder may answer for it.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace

from gale.core.commands import SECRET_BYTES, Assign, Release, ShareSecret
from gale.core.legacy import announced_address
from gale.core.outcome import Applied, Outcome, Rejected
from gale.core.shared_config import FloatingAddress
from gale.core.state import ClusterState, Floating
from gale.core.state_builder import StateBuilder

SETTLED_MS = 60_000
"""An address returns to the load balancer that it prefers after that one has been fit for so long."""
STARTUP_GRACE_MS = 5_000
"""Before a new address is given away, load balancers that are not fit yet get so long, so that addresses spread."""


@dataclass(frozen=True, slots=True)
class LoadBalancerReadiness:
    """What the leader knows of the load balancers, itself included."""

    eligible_ms: Mapping[str, int] = field(default_factory=dict)  # those that may get an address -> for how long
    ineligible: Mapping[str, str] = field(default_factory=dict)  # others that answer -> why they may not
    ended_ms: Mapping[str, int] = field(default_factory=dict)  # addresses without a lease -> silence of the holder
    withheld: Collection[str] = ()  # addresses that are being taken away


# Applied to the state.


def assign(draft: StateBuilder, command: Assign, term: int) -> Outcome:
    """`term`: that of the command's entry in the log. In a later term, the holder may have a new lease."""
    floating = draft.floating.get(command.address)
    if floating is None or floating.index != command.was or term != command.term:
        return Rejected(f"address {command.address} has changed since")
    if command.to not in draft.load_balancers:
        return Rejected(f"no load balancer is at {command.to}")
    if command.ended:
        draft.assign_floating(command.address, command.to, command.cause)
    else:
        draft.put_floating(command.address, replace(floating, to=command.to, cause=command.cause, ordered=False))
    return Applied(draft.new_events())


def release(draft: StateBuilder, command: Release) -> Outcome:
    floating = draft.floating.get(command.address)
    if floating is None or (floating.holder, floating.index) != (command.load_balancer, command.was):
        return Rejected(f"{command.load_balancer} no longer holds address {command.address}")
    if not floating.to:
        return Rejected(f"address {command.address} is not to move")
    draft.assign_floating(command.address, floating.to, floating.cause, ordered=floating.ordered)
    return Applied(draft.new_events())


def share_secret(draft: StateBuilder, command: ShareSecret) -> Outcome:
    """No event shows it, and no answer repeats it."""
    if draft.secret:
        return Rejected("the load balancers already share a secret")
    if len(command.secret) != SECRET_BYTES:
        return Rejected(f"a secret of {len(command.secret)} bytes: it has {SECRET_BYTES}")
    draft.secret = command.secret
    return Applied()


def assignment(state: ClusterState, address: FloatingAddress, me: str) -> Floating | None:
    """How this load balancer holds an address of its configuration; None if it does not."""
    floating = state.floating.get(address.name)
    known = address if state.config_in_log else announced_address(address)
    same = any(known.same(each) for each in state.shared.floating)
    return floating if floating and floating.holder == me and same else None


# Decided by the leader.


def next_assignment(state: ClusterState, readiness: LoadBalancerReadiness, term: int, time_ms: int) -> Assign | None:
    """The next address to give away; None while all are where they belong, and until there is a secret for flows."""
    if not state.secret:
        return None
    for address in state.shared.floating:
        floating, ended = state.floating[address.name], address.name in readiness.ended_ms
        found = (_replace_holder if ended else _planned_move)(state, address, floating, readiness)
        if found:
            to, cause = found
            return Assign(time_ms, address.name, floating.index, to, term, ended, cause)
    return None


def _replace_holder(
    state: ClusterState, address: FloatingAddress, floating: Floating, readiness: LoadBalancerReadiness
) -> tuple[str, str] | None:
    """The new holder of an address that nobody answers for, and the cause."""
    able, silent_ms = _eligible_holders(state, address, readiness.eligible_ms), readiness.ended_ms[address.name]
    if floating.holder in able and address.name not in readiness.withheld:
        return None  # it is back, and gets the next lease
    if (
        not floating.holder
        and silent_ms < STARTUP_GRACE_MS
        and able != _eligible_holders(state, address, state.voters())
    ):
        return None
    if not able:
        return None
    cause = readiness.ineligible.get(floating.holder, f"silent for {silent_ms} ms") if floating.holder else "it is new"
    return floating.to if floating.to in able else _choose_holder(state, address, floating, able), cause


def _planned_move(
    state: ClusterState, address: FloatingAddress, floating: Floating, readiness: LoadBalancerReadiness
) -> tuple[str, str] | None:
    """The next holder of an address that somebody answers for, and the cause."""
    if not floating.holder or floating.to:
        return None
    others = _eligible_holders(state, address, readiness.eligible_ms) - {floating.holder}
    if cause := "it is drained" if floating.holder in state.drained else readiness.ineligible.get(floating.holder, ""):
        return (_choose_holder(state, address, floating, others), cause) if others else None
    for load_balancer in sorted(others):
        if readiness.eligible_ms[load_balancer] < SETTLED_MS or floating.ordered:
            continue
        if _prefers(address, load_balancer):
            return load_balancer, f"it prefers {address.prefer}"
        if address.routed and _address_count(state, load_balancer) == 0 and _address_count(state, floating.holder) > 1:
            return load_balancer, f"{load_balancer} has none"  # and without a source it gets no clients of l4
    return None


def _address_count(state: ClusterState, load_balancer: str) -> int:
    return sum((each.to or each.holder) == load_balancer for each in state.floating.values())


def _eligible_holders(state: ClusterState, address: FloatingAddress, candidates: Iterable[str]) -> set[str]:
    """Those of these load balancers that may hold the address: not drained, and configured with the same one."""
    return {
        candidate
        for candidate in candidates
        if candidate not in state.drained
        and (known := state.load_balancers.get(candidate))
        and any(address.same(theirs) for theirs in state.in_force(known.shared).floating)
    }


def _choose_holder(state: ClusterState, address: FloatingAddress, floating: Floating, able: set[str]) -> str:
    """The one with the fewest addresses, then the preferred one, then the present holder."""
    held = Counter(each.to or each.holder for name, each in state.floating.items() if name != address.name)
    return min(able, key=lambda lb: (held[lb], not _prefers(address, lb), lb != floating.holder, lb))


def _prefers(address: FloatingAddress, load_balancer: str) -> bool:
    return load_balancer.rpartition(":")[0] == address.prefer
