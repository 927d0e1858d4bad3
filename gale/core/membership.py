"""Membership: the list of load balancers, which is configured, and how it may change without two majorities.

The list in force is in the state: the last one that every load balancer on it has announced as its own. A load balancer
may run with that list, or with one that differs from it by one member. A majority of a list and a majority of a list
with one member more always share a load balancer, so those who go on with the old list and those who have the new one
cannot decide against each other. The next change waits until this one is in force.

That leaves two different changes begun at once. From an odd number their majorities still meet; from an even number
they need not: with {A, B, C, D} in force, {B, C} is a majority without A, and {A, D} is one without B. Therefore who
runs with a list that is not in force needs a majority of both (`agreed`), before an election, in it, and for each entry
that it commits (the joint consensus of Ongaro's dissertation, section 4.3). Any two of those share a load balancer,
because each holds a majority of the list in force.

Where nothing is in force yet, the configured list counts.

Who is alone on its list decides alone (`decides`): from two to one there is nobody left to ask. So of two load
balancers only one may be given a list of its own.

Who is alone on the list in force decides alone as well, whatever it is configured with: the others have no log before
it has filled them. It may be given a list of two or three at once. Then all of them announce one more at a time
(`next_list`), each as soon as it is filled, so lists in force still follow each other by one.
"""

from collections.abc import Collection, Mapping, Set

MEMBERS_MAX = 7
GROWS_TO = 3
"""So many may be on the list that follows a list of one. With more, one that restarts midway would be refused."""


def check_members(in_force: Collection[str], configured: Collection[str]) -> str:
    """Empty when a load balancer with this list may run, else one line that explains."""
    if not in_force or len(set(in_force) ^ set(configured)) <= 1:
        return ""
    adds, lacks = set(configured) - set(in_force), set(in_force) - set(configured)
    changes = [f"{verb} {', '.join(sorted(some))}" for verb, some in (("adds", adds), ("lacks", lacks)) if some]
    return (
        f"it lists {', '.join(sorted(configured))}; in force are"
        f" {', '.join(sorted(in_force))}: it {' and '.join(changes)}; change one at a time, on every load balancer"
    )


def check_start(in_force: Collection[str], configured: Collection[str]) -> str:
    """The same for one that starts, and knows the list in force by its log."""
    return "" if _grows_from_one(in_force, configured) else check_members(in_force, configured)


def next_list(in_force: Collection[str], configured: tuple[str, ...], announced: Collection[str]) -> tuple[str, ...]:
    """The list to announce: the configured one, or the next one on the way to it. Who has announced itself, and so has
    the log, comes first."""
    if not _grows_from_one(in_force, configured):
        return configured
    new = min(set(configured) - set(in_force), key=lambda address: (address not in announced, address))
    return tuple(sorted({*in_force, new}))


def _grows_from_one(in_force: Collection[str], configured: Collection[str]) -> bool:
    return len(in_force) == 1 and set(in_force) < set(configured) and len(configured) <= GROWS_TO


def agreed(yes: Set[str], in_force: Collection[str], configured: Collection[str]) -> bool:
    """Whether these load balancers decide: a majority of the configured list, and of the one in force."""
    return all(2 * len(yes & set(members)) > len(set(members)) for members in (configured, in_force) if members)


def decides(yes: Set[str], in_force: Collection[str], configured: Collection[str]) -> bool:
    """Whether whoever has this configured list may lead, or go on to, with these load balancers, itself included."""
    return len(configured) == 1 or agreed(yes, in_force, configured)


def majority_index(held: Mapping[str, int], members: Collection[str]) -> int:
    """The last index that a majority of the members hold; `held`: the last one that each is known to hold."""
    return sorted((held.get(member, 0) for member in members), reverse=True)[len(members) // 2]
