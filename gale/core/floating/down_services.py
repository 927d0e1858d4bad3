"""Decides which routed addresses are withdrawn because a service with `withdraw_when_down` has no healthy member.

A service is down while no member gets its new connections. So backups and the members that `fail_open` keeps count as
healthy, and drained ones do not. The verdicts are those of the state in force, in which the other load balancers
outvote one that sees wrongly. All of them therefore withdraw an address at about the same time.
"""

from collections.abc import Container, Mapping
from typing import NamedTuple

from gale.core.config.service import ip_version
from gale.core.forwarding.view import table_for
from gale.core.state.cluster_state import ClusterState
from gale.core.state.commands import CANNOT_PROBE

WITHDRAW_AFTER_MS = 3_000
RETURN_AFTER_MS = 10_000
FIRST_CHECKS_MS = 30_000
"""A service that is added to an announced address gets this long for its first healthy member."""


class Watch(NamedTuple):
    """A Watch follows one service at one address."""

    is_withdrawn: bool
    changes_ms: int | None = None  # That changes at this time, unless the service's health changes back first.
    was_up: bool = True


Watches = Mapping[tuple[str, str], Watch]
"""These are by address and by the service's name."""


def are_verdicts_trusted(state: ClusterState, has_quorum: bool, own_doubt: str) -> bool:
    """Return whether a service without healthy members says something about its servers, and not about the checks.

    Load balancers that reach each other but no server are believed, because that is how a dead site looks.
    """
    if not has_quorum:
        return not own_doubt
    doubts = [state.load_balancers[voter].doubt for voter in state.voters()]
    return any(doubt != CANNOT_PROBE for doubt in doubts) if len(doubts) > 1 else own_doubt != CANNOT_PROBE


def watch_services(
    before: Watches, state: ClusterState, announced: Container[str], is_trusted: bool, now_ms: int
) -> Watches:
    """Return the watches after one step. `announced` has the addresses that this load balancer announces now."""
    watches, routed = {}, set(state.shared.routed)
    for service in (service for service in state.shared.services if service.withdraw_when_down):
        for address in routed.intersection(service.addresses):
            table = state.tables.get(table_for(service.name, ip_version(address), state.tables))
            is_up = bool(table and table.numbers)
            # After a start, an address whose service is down is not announced in the first place.
            new = Watch(not is_up and address not in announced, was_up=False)
            watch = before.get((address, service.name), new)
            watches[address, service.name] = _follow(watch, is_up, is_trusted, now_ms)
    return watches


def _follow(watch: Watch, is_up: bool, is_trusted: bool, now_ms: int) -> Watch:
    if is_up and not watch.was_up:
        return Watch(is_withdrawn=False)
    if is_up != watch.is_withdrawn or not (is_up or is_trusted):
        return watch._replace(changes_ms=None)
    if watch.changes_ms is None:
        wait_ms = RETURN_AFTER_MS if is_up else WITHDRAW_AFTER_MS if watch.was_up else FIRST_CHECKS_MS
        return watch._replace(changes_ms=now_ms + wait_ms)
    return Watch(not is_up, was_up=watch.was_up) if now_ms >= watch.changes_ms else watch


def down_reasons(watches: Watches) -> dict[str, str]:
    """Return why each address is withdrawn. One service that is down takes the others at its address along."""
    recovers = f"has had a healthy member for less than {RETURN_AFTER_MS // 1_000} s"
    return {
        address: f"service {service} {'has no healthy member' if watch.changes_ms is None else recovers}"
        for (address, service), watch in sorted(watches.items(), key=lambda item: item[1].changes_ms is None)
        if watch.is_withdrawn
    }
