"""Computes the order in which the members of a service with `balance = "round_robin"` get new flows.

A round lists each member as often as its weight says. The packet path goes through it with one counter for all
processors (bpf/nat/member_selection.c). Only members that own slots take part, so round robin follows the same
decisions about health, backups and draining as hashing does.
"""

from array import array
from collections import Counter
from collections.abc import Mapping
from dataclasses import replace
from functools import lru_cache
from math import gcd

from gale.core.forwarding.slots import pack_weights, unpack_weights
from gale.core.forwarding.view import NO_NODE, View, ipv6_table
from gale.core.state.cluster_state import ClusterState

_ROUND_LENGTH = 1 << 44  # Positions in a round are so fine that rounding them does not matter.


def with_weights(state: ClusterState, view: View, written: View) -> View:
    """Return the view with the weights of each service that uses round robin. `written` is what the maps hold now."""
    weights = {}
    services = (service.name for service in view.services if service.balance == "round_robin")
    for name in (table for service in services for table in (service, ipv6_table(service)) if table in view.slots):
        # A table from a snapshot does not know its weights, and they are too slow to compute for every view.
        unchanged = written.weights.get(name) if written.slots.get(name) == view.slots.get(name) else None
        balanced_for = state.tables[name].balanced_for if name in state.tables else None
        weights[name] = balanced_for or unchanged or pack_weights(state.weights(name))
    return replace(view, weights=weights)


@lru_cache(maxsize=16)
def round_of(owners: bytes, packed_weights: bytes) -> bytes:
    """Return one round for a slot table, as 16-bit node numbers. It is never longer than the table.

    The numbers of slots stand in for the weights if those would make it longer, or if they lack a member. That happens
    when a load balancer without a quorum has changed the table itself.
    """
    slots = Counter(memoryview(owners).cast("H"))
    del slots[NO_NODE]
    weights = unpack_weights(packed_weights)
    turns = _reduced({number: weights[number] for number in slots} if slots.keys() <= weights.keys() else slots)
    if sum(turns.values()) > len(owners) // 2:
        turns = _reduced(slots)
    # Each member's turns are evenly spaced, and begin at an offset of their own so that they do not come in bursts.
    # A turn is one integer, with its position in the round above the member's 16 bits. This runs on the event loop, and
    # ranges of integers are built and sorted many times faster than tuples.
    positions: list[int] = []
    for index, (number, count) in enumerate(sorted(turns.items())):
        spacing = _ROUND_LENGTH // count
        offset = spacing * (2 * index + 1) // (2 * len(turns))
        positions += range(offset << 16 | number, spacing * count << 16, spacing << 16)
    positions.sort()
    return array("H", [position & 0xFFFF for position in positions]).tobytes()


def _reduced(weights: Mapping[int, int]) -> dict[int, int]:
    """Return the smallest whole numbers that have the same ratios as these weights."""
    divisor = gcd(*weights.values())
    return {number: weight // divisor for number, weight in weights.items()}
