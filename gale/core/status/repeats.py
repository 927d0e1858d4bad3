"""Groups the events that repeat, so that a flapping server does not push everything else off the screen."""

import re
from collections.abc import Iterable
from typing import NamedTuple

from gale.core.state.cluster_state import Transition
from gale.core.status.names import RAFT_ADDRESS
from gale.core.steps import Steps

REPEATS_WITHIN_MS = 600_000
"""After a longer pause, the same event belongs to another incident, and is listed again."""
_LOAD_BALANCERS = re.compile(rf"{RAFT_ADDRESS.pattern}(?:, )?")


class Repeated(NamedTuple):
    """Repeated is the latest of some equal events, with their number and the time of the first."""

    latest: Transition
    times: int
    since_ms: int


def group_repeats(events: Iterable[Transition]) -> Steps[list[Repeated]]:
    """Group equal events, even if others lie between them. Both the events and the groups are oldest first.

    A group takes the place of its latest event, so the last line about a subject always has its present state.
    """
    closed: list[Repeated] = []
    growing: dict[tuple[str, ...], Repeated] = {}
    for event in events:
        key = _what_must_be_equal(event)
        group = growing.get(key)
        if group and 0 <= event.time_ms - group.latest.time_ms <= REPEATS_WITHIN_MS:
            growing[key] = Repeated(event, group.times + 1, group.since_ms)
        else:
            closed += [group] if group else []
            growing[key] = Repeated(event, 1, event.time_ms)
        yield
    return sorted((*closed, *growing.values()), key=lambda group: group.latest.sequence)


def operator_of(event: Transition) -> str:
    """Return who has caused an event, or an empty string if a load balancer has merely reported it."""
    return "" if RAFT_ADDRESS.fullmatch(event.who) else event.who


def _what_must_be_equal(event: Transition) -> tuple[str, ...]:
    cause, _, reason = event.cause.partition(": ")
    if event.subject.startswith("node "):  # It is chance which load balancers notice a node's change first.
        cause = _LOAD_BALANCERS.sub("", cause)
    return event.subject, event.before, event.after, cause, reason, operator_of(event)
