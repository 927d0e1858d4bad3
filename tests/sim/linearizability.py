"""Checks whether the recorded history of one register is linearizable.

The algorithm is Wing and Gong's search, with Lowe's memoisation.
"""

from collections.abc import Hashable, Iterable
from dataclasses import dataclass

NEVER_S = float("inf")


@dataclass(frozen=True, slots=True)
class Operation:
    """An Operation is one read or write of the register.

    `returned_s` is NEVER_S if the outcome is unknown. `value` is what was written or read. `order_hint` is its position
    in an order that is expected to be valid.
    """

    called_s: float
    returned_s: float
    writes: bool
    value: Hashable
    order_hint: float = 0.0


def linearizable(history: Iterable[Operation], initial: Hashable, steps_max: int = 200_000) -> bool:
    """Return whether the operations can be ordered so that each read returns the last written value.

    An operation with an unknown outcome may have happened at any time after its call, or never. The search is
    exponential at worst, when many operations overlap. So the order of the hints, which come from the log, is checked
    first. The result is also False if that order is invalid and the search has found none after `steps_max` steps.
    """
    history = list(history)
    return _is_right(sorted(history, key=lambda operation: operation.order_hint), initial) or _search(
        history, initial, steps_max
    )


def _is_right(order: list[Operation], value: Hashable) -> bool:
    """Return whether the operations can have happened in this order."""
    earliest_s = 0.0  # The next operation must not have returned before this time.
    for operation in order:
        earliest_s = max(earliest_s, operation.called_s)
        if operation.returned_s < earliest_s:
            return False
        if operation.writes:
            value = operation.value
        elif operation.value != value and operation.returned_s != NEVER_S:
            return False
    return True


def _search(history: list[Operation], initial: Hashable, steps_max: int) -> bool:
    """Search depth first for a valid order. Each entry of the path has a bit for every operation that is done."""
    operations = sorted(
        (operation for operation in history if operation.writes or operation.returned_s != NEVER_S),
        key=lambda operation: operation.called_s,
    )
    certain = frozenset(n for n, operation in enumerate(operations) if operation.returned_s != NEVER_S)
    tried: set[tuple[int, Hashable]] = set()
    path = [(0, initial, _open(operations, 0))]  # the operations done, the register's value, and the candidates
    wanted = sum(1 << n for n in certain)
    while path and len(tried) < steps_max:
        done, value, choices = path[-1]
        if done & wanted == wanted:
            return True
        if not choices:
            path.pop()
            continue
        chosen = choices.pop()
        operation = operations[chosen]
        if not operation.writes and operation.value != value:
            continue
        after = (done | 1 << chosen, operation.value)
        if after not in tried:
            tried.add(after)
            path.append((*after, _open(operations, after[0])))
    return False


def _open(operations: list[Operation], done: int) -> list[int]:
    """Return the operations that may come next, with the most promising one last.

    A candidate is not done yet, and was called before any other pending operation returned.
    """
    order: list[int] = []
    first_return_s = NEVER_S
    for n, operation in enumerate(operations):
        if done >> n & 1:
            continue
        if operation.called_s > first_return_s:
            break
        order.append(n)
        first_return_s = min(first_return_s, operation.returned_s)
    order.sort(key=lambda n: (operations[n].returned_s, -n), reverse=True)
    return order
