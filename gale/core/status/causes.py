"""Declares which problems explain which others, so that the status begins with a cause and omits its consequences.

A cause takes on the impact of its consequences, so leaving one out never makes the verdict look better. A rule belongs
here only if the cause would bring the consequence about even if nothing else were wrong.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

from gale.core.status.facts import BLOCKS_COMMITS, ClusterFacts, Problem

# The verdict finds these problems itself. All other codes are those of gale/core/status/problems.py.
OWN_ADDRESS = "own address"
UNPLUGGED = "unplugged"
ABSENT = "absent load balancer"
AWAITS_PEERS = "awaits peers"
NO_QUORUM = "no quorum"
NOT_READY = "not ready"
NO_LEASE = "no lease"
NO_ROUTE = "no route"
TWO_HOLDERS = "two holders"
SERVERS_LOST = "servers lost"
FAILED_MEMBER = "failed member"
EJECTED_MEMBER = "ejected member"
NO_HEALTHY_MEMBER = "no healthy member"
REJECTED_FLOWS = "rejected flows"  # This is "answers" with a cause that no broken path can have, such as a reset.

OUTSIDERS = {
    "removed": "was removed from the cluster",
    "not listed": "has another address than the one with which it joined",
    OWN_ADDRESS: "has lost its own address",
    UNPLUGGED: "is cut off from its network",
}
"""With these problems, a load balancer is outside its cluster, and what it knows about the cluster is out of date."""

MENTIONED = frozenset({NO_QUORUM, NO_LEASE, NO_ROUTE, SERVERS_LOST, NO_HEALTHY_MEMBER})
"""Operators must learn of these consequences, so their text follows that of their first cause."""
TEXT_MAX = 400  # A text of this length gets no further mentions. Otherwise 64 addresses would add a sentence each.

Scope = Callable[[ClusterFacts, Problem, Problem], bool]
"""A Scope says whether a rule applies to this cause and this consequence."""


def _anywhere(cluster: ClusterFacts, cause: Problem, consequence: Problem) -> bool:
    return True


def _same_machine(cluster: ClusterFacts, cause: Problem, consequence: Problem) -> bool:
    return bool(consequence.where) and set(consequence.where) <= set(cause.where)


def _same_interface(cluster: ClusterFacts, cause: Problem, consequence: Problem) -> bool:
    """Require a machine with one interface. With two, each side can have a fault of its own."""
    has_one = all(len(lb.attachments) == 1 for lb in cluster.load_balancers if lb.name in cause.where)
    return has_one and _same_machine(cluster, cause, consequence)


def _on_every_machine(cluster: ClusterFacts, cause: Problem, consequence: Problem) -> bool:
    return all(cause.code in lb.problems or lb.name in cause.where for lb in cluster.reporting)


def _on_asked_machine(cluster: ClusterFacts, cause: Problem, consequence: Problem) -> bool:
    return cluster.asked in cause.where and not cluster.quorum


def _majority_is_missing(cluster: ClusterFacts, cause: Problem, consequence: Problem) -> bool:
    return cluster.spare_voters < 0


def _never_attached(cluster: ClusterFacts, cause: Problem, consequence: Problem) -> bool:
    return not any(lb.attachments for lb in cluster.load_balancers)


class Rule(NamedTuple):
    """A Rule says that each of these causes explains each of these consequences within a scope."""

    causes: Collection[str]
    consequences: Collection[str]
    scope: Scope


_PUBLIC_PATH = ("public link", "public address")
_PRIVATE_PATH = ("server reach", SERVERS_LOST, "source address")
_MEMBERS = (FAILED_MEMBER, EJECTED_MEMBER)
_SYMPTOMS = ("ways to nodes", "answers", "ejections", NOT_READY)
_CLUSTER_VIEW = (ABSENT, NO_QUORUM, NO_LEASE, NO_ROUTE, *_MEMBERS, NO_HEALTHY_MEMBER, "service addresses", "fail_open")

RULES = (
    Rule(OUTSIDERS, _CLUSTER_VIEW, _on_asked_machine),
    Rule(OUTSIDERS, ("local checks", *_PUBLIC_PATH, *_PRIVATE_PATH, *_SYMPTOMS), _same_machine),
    Rule(("removed",), ("no log", "not listed", "replaced_state", "diverged", "certificate"), _same_machine),
    Rule(("interfaces",), (*_PUBLIC_PATH, *_PRIVATE_PATH), _same_interface),
    Rule(("interfaces", *_PRIVATE_PATH), _SYMPTOMS, _same_machine),
    Rule(("filter order",), ("ways to nodes", "answers", "source address", "public address"), _same_machine),
    Rule((OWN_ADDRESS, "interfaces"), (NO_LEASE, NO_ROUTE, NO_HEALTHY_MEMBER), _on_every_machine),
    Rule(("interfaces", "public link"), ("bgp session",), _same_machine),
    Rule(_PUBLIC_PATH, ("answers", NOT_READY), _same_machine),
    Rule(_PUBLIC_PATH, ("ways to nodes",), _same_interface),
    Rule(("server reach",), (SERVERS_LOST,), _same_machine),
    Rule(("source address", SERVERS_LOST), (EJECTED_MEMBER, NO_HEALTHY_MEMBER), _anywhere),
    Rule(("no log", "backup"), (NOT_READY,), _same_machine),
    Rule(("no log", ABSENT), (NO_QUORUM,), _majority_is_missing),
    Rule(("slow_disk",), (NO_QUORUM,), lambda cluster, cause, consequence: cluster.spare_voters >= 0),
    Rule(sorted(BLOCKS_COMMITS), (NO_QUORUM,), lambda cluster, cause, consequence: cluster.is_blocked),
    Rule((AWAITS_PEERS,), (ABSENT,), lambda cluster, cause, consequence: consequence.where[0] in cluster.awaited),
    Rule((ABSENT,), (NO_LEASE, NOT_READY), _same_machine),
    Rule((NO_QUORUM,), (NO_LEASE,), _anywhere),
    Rule((NO_QUORUM,), (NOT_READY,), _never_attached),
    Rule(_MEMBERS, (NO_HEALTHY_MEMBER,), _anywhere),
    Rule((NO_HEALTHY_MEMBER,), ("answers", REJECTED_FLOWS), _anywhere),
    Rule((NO_HEALTHY_MEMBER,), (NO_ROUTE,), _anywhere),
    Rule((EJECTED_MEMBER,), ("ejections",), _anywhere),
)
"""The rules must form no circle. Among problems with the same impact, the causes of earlier rules are listed first."""

_RANKS = {code: rank for rank, code in enumerate(dict.fromkeys(code for rule in RULES for code in rule.causes))}


def root_causes(cluster: ClusterFacts, found: Iterable[Problem]) -> list[Problem]:
    """Return the problems that no other one explains, each with its consequences, and the most urgent first."""
    problems = sorted(found, key=lambda problem: _RANKS.get(problem.code, len(_RANKS)))
    by_code: dict[str, dict[int, Problem]] = {}
    for index, problem in enumerate(problems):
        by_code.setdefault(problem.code, {})[index] = problem
    causes = [_direct_causes(cluster, problem, by_code) for problem in problems]

    def roots_of(index: int) -> Iterator[int]:
        if not causes[index]:
            yield index
        for cause in causes[index]:
            yield from roots_of(cause)

    roots = {index: problem for index, problem in enumerate(problems) if not causes[index]}
    for index, problem in enumerate(problems):
        if causes[index]:
            first, *further = sorted(set(roots_of(index)))
            roots[first] = _with_consequence(roots[first], problem)
            for root in further:
                roots[root] = roots[root]._replace(impact=min(roots[root].impact, problem.impact))
    return sorted(roots.values(), key=lambda problem: problem.impact)


def _direct_causes(cluster: ClusterFacts, problem: Problem, by_code: Mapping[str, Mapping[int, Problem]]) -> list[int]:
    """Return the indexes of a problem's causes, or none unless they explain it for every service that it concerns."""
    causes = {
        index: cause
        for rule in RULES
        if problem.code in rule.consequences
        for code in rule.causes
        for index, cause in by_code.get(code, {}).items()
        if rule.scope(cluster, cause, problem)
        if cause.concerns is None or problem.concerns is None or not cause.concerns.isdisjoint(problem.concerns)
    }
    if problem.concerns is None or any(cause.concerns is None for cause in causes.values()):
        return list(causes)
    explained = {service for cause in causes.values() for service in cause.concerns or ()}
    return list(causes) if explained.issuperset(problem.concerns) else []


def _with_consequence(cause: Problem, consequence: Problem) -> Problem:
    is_mentioned = consequence.code in MENTIONED and cause.code not in OUTSIDERS
    is_mentioned &= consequence.code == NO_QUORUM or len(cause.text) < TEXT_MAX
    return cause._replace(
        impact=min(cause.impact, consequence.impact),
        text=f"{cause.text} {consequence.text}" if is_mentioned else cause.text,
        services=(*cause.services, *consequence.services),
        consequences=cause.consequences if is_mentioned else (*cause.consequences, consequence.text),
    )
