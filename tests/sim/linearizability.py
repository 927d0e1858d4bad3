"""Checks whether a recorded history is linearizable: Wing and Gong's search with Lowe's memory, for one register."""

from collections.abc import Hashable, Iterable
from dataclasses import dataclass

NEVER_S = float("inf")


@dataclass(frozen=True, slots=True)
class Operation:
    """`returned_s` is NEVER_S when the outcome is not known. `value`: what was written, or what a read got.
    `order_hint`:
    its place in an order that should do."""

    called_s: float
    returned_s: float
    writes: bool
    value: Hashable
    order_hint: float = 0.0


def linearizable(history: Iterable[Operation], initial: Hashable, steps_max: int = 200_000) -> bool:
    """Also False when it is not found out in so many steps, which only happens where the order by places is wrong.

    An operation of unknown result may have happened at any time after its call, or never. The search is exponential at
    worst, where many operations overlap. So `order_hint` can give an order that should do, from a log. It is tried
    first,
    and proves itself.
    """
    history = list(history)
    return _is_right(sorted(history, key=lambda operation: operation.order_hint), initial) or _search(
        history, initial, steps_max
    )


def _is_right(order: list[Operation], value: Hashable) -> bool:
    """Whether the operations can have happened in this order."""
    earliest_s = 0.0  # the next may not have returned before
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
    operations = sorted(
        (operation for operation in history if operation.writes or operation.returned_s != NEVER_S),
        key=lambda operation: operation.called_s,
    )
    certain = frozenset(n for n, operation in enumerate(operations) if operation.returned_s != NEVER_S)
    tried: set[tuple[int, Hashable]] = set()
    path = [(0, initial, _open(operations, 0))]  # what is done (a bit each), what the register holds, what may be next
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
    """What may be next: not done, and called before everything else that is not done has returned. Best one last."""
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
