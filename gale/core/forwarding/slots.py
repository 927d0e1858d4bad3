"""Computes slot tables: which node owns each slot of a service, and which slots move when the nodes change.

A packet's hash selects a slot, and the slot's owner gets the flow. A table is balanced by weight, and `rebalance` moves
as few slots as possible. A node that comes back gets its own slots back, and with them its previous clients.
"""

import sys
import zlib
from array import array
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property, lru_cache

from gale.core.config.shared_config import SLOTS, Service
from gale.core.forwarding.view import NO_NODE, ipv6_table


@dataclass(frozen=True)
class SlotTable:
    """A SlotTable assigns each slot of one service to a node.

    `owners` and `previous` hold one unsigned 16-bit node number per slot, in host byte order. 0 stands for no node.
    """

    owners: bytes  # the node that gets the slot's new flows
    previous: bytes  # the slot's last owner that went away, or 0 once that node is back
    # These are the packed weights that the table is balanced for. They avoid a rebalancing that would move nothing.
    balanced_for: bytes | None = field(default=None, compare=False, repr=False)

    @cached_property
    def numbers(self) -> frozenset[int]:
        """Return the numbers of the nodes that own slots."""
        return frozenset(memoryview(self.owners).cast("H")) - {NO_NODE}

    def grown(self, slots: int) -> "SlotTable":
        """Return the table with at least this many slots, which must be a power of two. Every hash keeps its owner."""
        times = 2 * slots // len(self.owners)
        return SlotTable(self.owners * times, self.previous * times) if times > 1 else self

    @classmethod
    def empty(cls, slots: int) -> "SlotTable":
        return cls(bytes(2 * slots), bytes(2 * slots))

    @cached_property
    def packed(self) -> bytes:
        """Return the table in a form that usually fits into the log, because a node owns long runs of slots."""
        return zlib.compress(little_endian(self.owners + self.previous))

    @classmethod
    def unpacked(cls, packed: bytes) -> "SlotTable":
        """Reverse `packed`. Raises ValueError or zlib.error."""
        both = little_endian(zlib.decompressobj().decompress(packed, 4 * SLOTS))
        if not both or len(both) % 4:
            raise ValueError("it is cut off")
        return cls(both[: len(both) // 2], both[len(both) // 2 :])


def little_endian(numbers: bytes) -> bytes:
    """Convert an array of 16-bit numbers from host byte order to little-endian, or back."""
    swapped = array("H", numbers)
    if sys.byteorder == "big":
        swapped.byteswap()
    return swapped.tobytes()


def rebalance(table: SlotTable, weights: Mapping[int, int]) -> SlotTable:
    """Return the table balanced for `weights`, which maps node numbers (1 to 65535) to weights (1 or more).

    Each node's number of slots differs from its exact quota, slots * weight / sum of weights, by less than one. No
    table with this balance can be reached from `table` by moving fewer slots.
    """
    packed = pack_weights(weights)
    return table if table.balanced_for == packed else _rebalanced(table, packed)


def rebalance_service(
    tables: Mapping[str, SlotTable],
    service: Service,
    weights: Sequence[Mapping[int, int]],
    balance: Callable[[SlotTable, Mapping[int, int]], SlotTable] = rebalance,
) -> dict[str, SlotTable]:
    """Return the service's tables by name, balanced for the weights of all clients, or of IPv4 and IPv6 clients.

    IPv6 clients have a table of their own only while it differs from the other. It begins as a copy, so that a slot
    moves for them only if it has to. `balance` is called for each table.
    """
    name, name6 = service.name, ipv6_table(service.name)
    main = tables[name]
    if len(weights) == 1:
        return {name: balance(tables.get(name6, main) if service.node_versions == (6,) else main, weights[0])}
    new = balance(main, weights[0])
    if name6 not in tables and weights[0] == weights[1]:
        return {name: new}
    new6 = balance(tables.get(name6, main), weights[1])
    return {name: new} if new6 == new else {name: new, name6: new6}


def pack_weights(weights: Mapping[int, int]) -> bytes:
    """Return the weights of nodes as bytes, which are small and quick to compare."""
    return array("Q", [*weights, *weights.values()]).tobytes()


def unpack_weights(packed: bytes) -> dict[int, int]:
    values = array("Q", packed)
    return dict(zip(values, values[len(values) // 2 :], strict=False))


# A flapping node produces the same tables again and again, and equal services can share one table.
@lru_cache(maxsize=16)
def _rebalanced(table: SlotTable, packed: bytes) -> SlotTable:
    moves = _Rebalancing(table, unpack_weights(packed))
    moves.return_to_previous_owner()
    moves.fill_deficits()
    moves.forget_returned_owners()
    return SlotTable(moves.owners.tobytes(), moves.previous.tobytes(), packed)


class _Rebalancing:
    """A _Rebalancing changes one table in three phases. Each phase visits only the slots that may move."""

    def __init__(self, table: SlotTable, weights: Mapping[int, int]) -> None:
        self.owners = array("H", table.owners)
        self.previous = array("H", table.previous)
        self._weights = weights
        # Find the slots whose previous owner is present again.
        returned = weights.keys() & set(self.previous)
        self._returned = [slot for slot, number in enumerate(self.previous) if number in returned] if returned else []
        owned = Counter(self.owners)
        owned_for_good = owned - Counter([self.owners[slot] for slot in self._returned])
        targets = _targets(len(self.owners), owned, owned_for_good, weights)
        # This says how many slots each node still has to get. A negative number is how many it has to give away.
        self._deficit = {number: target - owned[number] for number, target in targets.items()}

    def return_to_previous_owner(self) -> None:
        """Give nodes that have come back their own slots first."""
        for slot in self._returned:
            previous = self.previous[slot]
            if self._deficit[previous] > 0 and self._gives(self.owners[slot]):
                self._move(slot, previous)

    def fill_deficits(self) -> None:
        """Move as many further slots as the nodes still need. Without any node, the slots get no owner."""
        receivers: list[int] = []
        for number, deficit in sorted(self._deficit.items()):
            receivers += [number] * deficit
        if self._weights and not receivers:
            return
        # This shortcut fills a new table with the same result.
        if receivers and not any(self.owners) and not any(self.previous):
            self.owners = array("H", receivers[::-1])
            return
        donors = {owner for owner in set(self.owners) if self._gives(owner)}
        movable = [slot for slot, owner in enumerate(self.owners) if owner in donors]
        # Slots that an absent node owned before move last, so that it can get them back when it returns.
        if absent := set(self.previous) - {NO_NODE, *self._weights}:
            movable.sort(key=lambda slot: self.previous[slot] in absent)
        for slot in movable:
            if self._gives(self.owners[slot]):
                self._move(slot, receivers.pop() if receivers else NO_NODE)

    def forget_returned_owners(self) -> None:
        """Forget the previous owners that are back, whether or not they got the slot again."""
        for slot in self._returned:
            if self.previous[slot] in self._weights:
                self.previous[slot] = NO_NODE

    def _gives(self, owner: int) -> bool:
        """Return whether the owner has slots to give away. An owner that is gone gives away all of them."""
        return self._deficit.get(owner, -1) < 0

    def _move(self, slot: int, to: int) -> None:
        owner = self.owners[slot]
        if owner in self._deficit:
            self._deficit[owner] += 1
        elif owner != NO_NODE:
            self.previous[slot] = owner  # The owner has gone away, and may come back.
        self.owners[slot] = to
        if to != NO_NODE:
            self._deficit[to] -= 1


def _targets(slots: int, owned: Counter[int], for_good: Counter[int], weights: Mapping[int, int]) -> dict[int, int]:
    """Return how many slots each node gets: its quota, rounded down or up so that the sum is exact."""
    total = sum(weights.values())
    quotas = {number: divmod(slots * weight, total) for number, weight in weights.items()}
    targets = {number: whole for number, (whole, _) in quotas.items()}

    # Round up first where that saves a move: for nodes that own more slots than their quota rounded down. Among them,
    # prefer nodes that keep their own slots, then the greatest remainder, then the lowest number.
    candidates = [
        (owned[number] > whole, for_good[number] > whole, remainder, -number)
        for number, (whole, remainder) in quotas.items()
        if remainder
    ]
    to_round_up = slots - sum(targets.values()) if weights else 0
    for *_, negative_number in sorted(candidates, reverse=True)[:to_round_up]:
        targets[-negative_number] += 1
    return targets
