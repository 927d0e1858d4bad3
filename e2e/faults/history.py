"""Checks whether the responses that operators got about a node are linearizable."""

import bisect
from collections.abc import Sequence

from tests.support.operators import OperatorCall


def linearizable(calls: Sequence[OperatorCall], node: str) -> bool:
    """Return whether a single order of the commands explains all responses about a node.

    A command that succeeded took effect at one moment between its start and its end. A command with an unknown result
    took effect at any moment after its start, or never. A read must see the effect of the last command before it.

    The search tries all orders (Wing and Gong) and remembers the states that it has visited (Lowe). Commands with an
    unknown result differ only in their kind, so it is enough to count how many of each kind have been used.
    """
    certain = sorted(
        (call for call in calls if call.node == node and call.error is None), key=lambda call: call.began_s
    )
    maybe = {
        effect: sorted(
            call.began_s for call in calls if call.node == node and call.error is not None and call.kind == kind
        )
        for effect, kind in ((True, "drain"), (False, "undrain"))
    }
    seen = set()
    # A search state consists of the calls that were placed out of turn, the index of the first call that is not placed
    # yet, whether the node is drained, and how many uncertain drains and undrains have been used.
    waiting = [(frozenset[int](), 0, drained, 0, 0) for drained in (False, True)]
    while waiting:
        done, first, drained, drains, undrains = waiting.pop()
        while first in done:
            done, first = done - {first}, first + 1
        if first == len(certain):
            return True
        if (done, first, drained, drains, undrains) in seen:
            continue
        seen.add((done, first, drained, drains, undrains))
        deadline_s = _deadline(certain, first, done)
        if not drained and drains < bisect.bisect_right(maybe[True], deadline_s):
            waiting.append((done, first, True, drains + 1, undrains))
        if drained and undrains < bisect.bisect_right(maybe[False], deadline_s):
            waiting.append((done, first, False, drains, undrains + 1))
        for i in range(first, len(certain)):
            if certain[i].began_s > deadline_s:
                break
            if i not in done and (certain[i].kind != "read" or certain[i].drained == drained):
                after = drained if certain[i].kind == "read" else certain[i].kind == "drain"
                waiting.append((done | {i}, first, after, drains, undrains))
    return False


def _deadline(certain: Sequence[OperatorCall], first: int, done: frozenset[int]) -> float:
    """Return the earliest end among the calls that are not placed yet. A call that starts later cannot come next."""
    deadline_s = certain[first].ended_s
    for i in range(first + 1, len(certain)):
        if certain[i].began_s > deadline_s:
            break
        if i not in done:
            deadline_s = min(deadline_s, certain[i].ended_s)
    return deadline_s
