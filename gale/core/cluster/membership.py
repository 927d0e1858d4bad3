"""Decides how the list of load balancers may change without ever allowing two majorities.

The list is configured in each lb.toml. The list in force is in the state: it is the last list that every load balancer
on it has announced as its own. A load balancer may run with that list, or with one that differs from it by one member.
A majority of a list and a majority of that list plus one member always overlap, so the load balancers with the old list
and those with the new one cannot decide against each other. The next change has to wait until this one is in force.

Two different changes could still be started at once. From an odd number of members, their majorities overlap. From an
even number they need not: with {A, B, C, D} in force, {B, C} is a majority of the list without A, and {A, D} is a
majority of the list without B. A load balancer whose list is not in force therefore needs a majority of both lists
(`agreed`). It needs that before an election, in the election, and for each entry that it commits. This is the joint
consensus of Ongaro's dissertation, section 4.3. Any two such groups overlap, because each contains a majority of the
list in force.

While no list is in force yet, the configured list counts.

A load balancer that is alone on its configured list decides alone (`decides`), because when a cluster shrinks from two
to one there is nobody left to ask. Of two load balancers, only one may therefore be given a list with only itself.

A load balancer that is alone on the list in force also decides alone, whatever list it is configured with, because the
others have no log until it has sent them one. It may be given a list of two or three at once. All of them then announce
lists that grow by one member at a time (`next_list`), as soon as that member has the log. Successive lists in force
therefore still differ by one. The same happens after a recovery (lost_majority.py), which leaves the survivor alone on
the list in force. The files may then have a list of any length.
"""

from collections.abc import Collection, Mapping, Set

MEMBERS_MAX = 7
GROWS_TO = 3
"""A list of one may be followed by a list of this many. With more, a restart halfway would be refused."""


def check_members(in_force: Collection[str], configured: Collection[str]) -> str:
    """Return why a load balancer must not run with this configured list, or an empty string if it may."""
    if not in_force or len(set(in_force) ^ set(configured)) <= 1:
        return ""
    adds, omits = set(configured) - set(in_force), set(in_force) - set(configured)
    changes = [
        f"{verb} {', '.join(sorted(addresses))}" for verb, addresses in (("adds", adds), ("omits", omits)) if addresses
    ]
    return (
        f"it lists {', '.join(sorted(configured))}, but the list in force is"
        f" {', '.join(sorted(in_force))}: it {' and '.join(changes)}; change one at a time, on every load balancer"
    )


def check_start(in_force: Collection[str], configured: Collection[str], recovered: bool = False) -> str:
    """Do the same as `check_members` for a load balancer that is starting, and may grow from a list of one."""
    return "" if _grows(in_force, configured, recovered) else check_members(in_force, configured)


def next_list(
    in_force: Collection[str], configured: tuple[str, ...], announced: Collection[str], recovered: bool = False
) -> tuple[str, ...]:
    """Return the list to announce: the configured one, or the next step towards it.

    Load balancers that have announced themselves are added first, because they have the log. From the first step on, a
    majority of the configured list is needed too, so a long list waits until that has announced itself.
    """
    too_few = len(configured) > GROWS_TO and not agreed(set(announced), (), configured)
    if too_few or not _grows(in_force, configured, recovered):
        return configured
    new = min(set(configured) - set(in_force), key=lambda address: (address not in announced, address))
    return tuple(sorted({*in_force, new}))


def _grows(in_force: Collection[str], configured: Collection[str], recovered: bool) -> bool:
    return set(in_force) < set(configured) and (recovered or (len(in_force) == 1 and len(configured) <= GROWS_TO))


def agreed(yes: Set[str], in_force: Collection[str], configured: Collection[str]) -> bool:
    """Return whether these load balancers are a majority of both the configured list and the list in force."""
    return all(2 * len(yes & set(members)) > len(set(members)) for members in (configured, in_force) if members)


def decides(yes: Set[str], in_force: Collection[str], configured: Collection[str]) -> bool:
    """Return whether a load balancer with this configured list may lead with the votes `yes`, including its own."""
    return len(configured) == 1 or agreed(yes, in_force, configured)


def majority_index(held: Mapping[str, int], members: Collection[str]) -> int:
    """Return the last log index that a majority of the members hold. `held` has each member's last known index."""
    return sorted((held.get(member, 0) for member in members), reverse=True)[len(members) // 2]
