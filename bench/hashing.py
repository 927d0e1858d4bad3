"""Implements three ways to assign flows to nodes: gale's slot table, Maglev hashing and a hash ring."""

import hashlib
from collections.abc import Iterator, Mapping
from typing import Protocol

from gale.core.shared_config import SLOTS
from gale.core.slots import SlotTable, rebalance

MAGLEV_ENTRIES = 65_537
RING_POINTS = 100
CIRCLE = 1 << 64

Circle = list[tuple[int, int]]
"""A Circle lists the end and the owner of each arc, in ascending order. The last end is the circle's length."""
Weights = Mapping[int, int]


class Scheme(Protocol):
    """A Scheme divides a circle into arcs that belong to nodes.

    A flow's hash is a point on the circle, so shares and moved flows can be computed exactly as sums of arcs. `change`
    returns the circle for a new set of nodes. `remembers` says whether that depends on the previous circle.
    """

    name: str
    remembers: bool

    def change(self, weights: Weights) -> Circle: ...


class Slots:
    """Slots is gale's own scheme, which rebalances a slot table and moves as few slots as possible."""

    name = "gale"
    remembers = True

    def __init__(self, seed: int) -> None:
        self._table = SlotTable.empty(SLOTS)

    def change(self, weights: Weights) -> Circle:
        self._table = rebalance(self._table, weights)
        return table(list(memoryview(self._table.owners).cast("H")))


class Maglev:
    """Maglev is the scheme of Eisenbud et al., NSDI 2016, section 3.4.

    Each node has its own order of preference over all entries. The nodes take turns, and each takes its best free
    entry. The heaviest node has a turn in every round, and another one whenever its accumulated weight reaches the
    heaviest.
    """

    name = "Maglev"
    remembers = False

    def __init__(self, seed: int) -> None:
        self._seed = seed

    def change(self, weights: Weights) -> Circle:
        """Fill a new lookup table for these nodes."""
        size = MAGLEV_ENTRIES
        heaviest = max(weights.values())
        owners = [0] * size
        turns = {node: (self._hash(node, 1) % size, 1 + self._hash(node, 2) % (size - 1)) for node in sorted(weights)}
        next_index = {node: offset for node, (offset, _) in turns.items()}
        credit = dict.fromkeys(turns, 0)
        left = size
        while True:
            for node, (_, step) in turns.items():
                credit[node] += weights[node]
                if credit[node] < heaviest:
                    continue
                credit[node] -= heaviest
                index = next_index[node]
                while owners[index]:
                    index = (index + step) % size
                owners[index] = node
                next_index[node] = index
                left -= 1
                if not left:
                    return table(owners)

    def _hash(self, node: int, which: int) -> int:
        return hashed(f"{self._seed} {node} {which}")


class Ring:
    """Ring is the consistent hashing of Karger et al., STOC 1997.

    Each node has a hundred points on the circle per unit of weight, and owns the arcs that end at its points.
    """

    name = "ring"
    remembers = False

    def __init__(self, seed: int) -> None:
        self._seed = seed

    def change(self, weights: Weights) -> Circle:
        points: Circle = sorted(
            (hashed(f"{self._seed} {node} {point}"), node)
            for node, weight in weights.items()
            for point in range(weight * RING_POINTS)
        )
        return [*points, (CIRCLE, points[0][1])]


def hashed(text: str) -> int:
    return int.from_bytes(hashlib.blake2b(text.encode(), digest_size=8).digest(), "big")


def table(owners: list[int]) -> Circle:
    return [(index + 1, owner) for index, owner in enumerate(owners)]


def shares(circle: Circle) -> dict[int, float]:
    """Return the share of the circle that each node owns. Nodes without any arc are left out."""
    shares: dict[int, int] = {}
    start = 0
    for end, owner in circle:
        shares[owner] = shares.get(owner, 0) + end - start
        start = end
    return {owner: length / start for owner, length in shares.items()}


def moved(before: Circle, after: Circle) -> float:
    """Return the share of flows whose node differs between two circles."""
    return sum(length for length, was, now in _pieces(before, after) if was != now) / before[-1][0]


def _pieces(before: Circle, after: Circle) -> Iterator[tuple[int, int, int]]:
    """Cut both circles at the ends of all arcs, and yield each piece's length, previous owner and new owner."""
    first = 0
    second = 0
    start = 0
    while first < len(before):
        end = min(before[first][0], after[second][0])
        yield end - start, before[first][1], after[second][1]
        start = end
        first += before[first][0] == end
        second += after[second][0] == end
