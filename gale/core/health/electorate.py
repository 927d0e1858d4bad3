"""Decides whose votes count for a node or a member, and who breaks a tie.

A load balancer's own fault must not be charged to a server. So each report says whether its sender doubts its own
checks (health/checks/self_doubt.py), and such votes give way to those of the others.

Versions before 0.7.0 count every vote, and let a server fall in a tie. That rule applies for as long as such a version
may apply the same entry, and therefore also to the logs that those versions wrote.
"""

from collections.abc import Collection, Container, Iterable, Mapping, Set
from dataclasses import replace

from gale.core.config.shared_config import Service, SharedConfig
from gale.core.state.cluster_state import ClusterState, Floating
from gale.core.state.commands import CANNOT_PROBE, REACHES_NO_SERVER
from gale.core.state.state_builder import StateBuilder
from gale.core.versions import WEIGHED_VOTES_SINCE, parse_version


def weighs_votes(state: ClusterState | StateBuilder) -> bool:
    """Return whether the rules of this module apply. While `members` is empty, not all versions are known yet."""
    versions = (parse_version(known.version) for known in state.load_balancers.values())
    return len(state.members) > 1 and all(version >= WEIGHED_VOTES_SINCE for version in versions)


def record_doubt(draft: StateBuilder, reporter: str, doubt: str) -> None:
    """Store why a load balancer doubts its own checks, or that it does not."""
    known = draft.load_balancers[reporter]
    if known.doubt != doubt and weighs_votes(draft):
        draft.load_balancers[reporter] = replace(known, doubt=doubt)


def counted_voters(draft: StateBuilder, passing: Container[str], checking: Collection[str]) -> Set[str]:
    """Return the voters that count for one server, of which those in `passing` say that it is healthy.

    One that reaches no server counts only in the server's favour. One that cannot probe does not count, because its
    vote may be outdated. But some load balancer in `checking` must remain, so that the last server can still fail.
    """
    doubts = {voter: doubt for voter in draft.voters if (doubt := draft.load_balancers[voter].doubt)}
    if not doubts or not weighs_votes(draft):
        return draft.voters
    connected = {voter for voter in draft.voters if voter in passing or doubts.get(voter) != REACHES_NO_SERVER}
    probing = {voter for voter in connected if doubts.get(voter) != CANNOT_PROBE}
    return next((voters for voters in (probing, connected) if not voters.isdisjoint(checking)), draft.voters)


def tie_breakers(draft: StateBuilder, services: Iterable[Service], voters: Set[str]) -> Set[str]:
    """Return the holders of these services' addresses, or all voters if some address has no holder among them."""
    if not weighs_votes(draft):
        return frozenset()
    holders = holders_of(draft.shared, draft.floating, services)
    return holders if holders and holders <= voters else voters


def holders_of(shared: SharedConfig, floating: Mapping[str, Floating], services: Iterable[Service]) -> set[str]:
    """Return the holders of these services' addresses. An empty string stands for an address without a holder."""
    used = {shared.floating_by_address.get(address) for service in services for address in service.addresses or ("",)}
    return {floating.get(entry.name, Floating()).holder if entry else "" for entry in used}
