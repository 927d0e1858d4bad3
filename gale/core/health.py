"""Decides whether a node may receive traffic, from the checks that several load balancers have counted.

Each load balancer reports how many checks in a row it got from a node, up to `checks_before_routing` ("passed"), and 0
once it has heard nothing for `checks_timeout` ("missed"). Among the load balancers that vote:

    expected   how many the node reports to
    passed     those that have counted `checks_before_routing` checks
    missed     those at 0 after they had counted some

    rises when   2 * passed > expected          a majority has seen enough checks
    falls when   missed > passed                a majority of those with an opinion has lost it
    stays        otherwise

A load balancer that has just started and counts 1, 2, 3 has no opinion yet, so it cannot remove a node. One with a
broken link is one `missed` against two `passed`. How a load balancer arrives at its own count is in checks/tracker.py.

A tie is decided by the load balancers that forward clients to the node. The node rises if all of them pass it, and
falls if none does. electorate.py says who they are, and who votes.
"""

from collections.abc import Callable, Mapping, Set
from enum import Enum


class HealthChange(Enum):
    """A HealthChange is what the votes mean for a node: it becomes healthy, it fails, or it stays as it is."""

    RISES = "rises"
    FALLS = "falls"
    STAYS = "stays"


def health_change(
    checks: Mapping[str, int],
    reports_to: int,
    voters: Set[str],
    needed: int,
    tie_breakers: Callable[[], Set[str]] = frozenset,
) -> HealthChange:
    """Count the votes on one node.

    checks        the consecutive checks that each load balancer has counted; one that never saw the node has no entry
    reports_to    how many load balancers the node says it reports to
    voters        the load balancers whose votes count
    needed        `checks_before_routing`
    tie_breakers  returns the voters that decide a tie; without any, the node falls
    """
    # The node says how many load balancers it reports to. Otherwise the first one to count three checks would be a
    # majority of one.
    opinions = [passed for load_balancer, passed in checks.items() if load_balancer in voters]
    without_vote = max(0, reports_to - len(checks))
    expected = len(opinions) + min(without_vote, len(voters - checks.keys()))
    passed, missed = sum(count >= needed for count in opinions), opinions.count(0)
    is_tie = passed > 0 and (2 * passed == expected or passed == missed)
    deciding = [checks.get(voter, 0) >= needed for voter in tie_breakers()] if is_tie else []
    if 2 * passed > expected or (2 * passed == expected and deciding and all(deciding)):
        return HealthChange.RISES
    if missed and missed >= passed and not any(deciding):
        return HealthChange.FALLS
    return HealthChange.STAYS
