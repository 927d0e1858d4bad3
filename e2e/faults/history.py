"""Checks whether one sequence of commands explains what operators were told about a node."""

import bisect
from collections.abc import Sequence

from e2e.tools.operators import OperatorCall


def linearizable(calls: Sequence[OperatorCall], node: str) -> bool:
    """A command that was done happened at one moment between its begin and its end. One whose result is unknown
    happened at any moment after its begin, or never. A read finds the last command before it. The search tries all
    sequences (Wing and Gong) and remembers what it has tried (Lowe). Commands of unknown result differ only in what
    they command, so only their number counts."""
    certain = sorted((o for o in calls if o.node == node and o.error is None), key=lambda call: call.began_s)
    maybe = {
        effect: sorted(o.began_s for o in calls if o.node == node and o.error is not None and o.kind == kind)
        for effect, kind in ((True, "drain"), (False, "undrain"))
    }
    seen = set()
    # in order: what is done of those behind the first that is not, that first one, how the node stands, what was used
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
    """When the next order at the latest has happened: nothing that begins later can come before it."""
    deadline_s = certain[first].ended_s
    for i in range(first + 1, len(certain)):
        if certain[i].began_s > deadline_s:
            break
        if i not in done:
            deadline_s = min(deadline_s, certain[i].ended_s)
    return deadline_s
