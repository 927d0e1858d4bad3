"""Tests which events people see when a server fails. The first histories are those of real load balancers."""

import pytest

from gale.core.state.cluster_state import Transition
from gale.core.status.server_events import FAILS_WITHIN_MS, ServerEvents, fold_server_events
from gale.core.steps import at_once

CHANGES = {
    "FAILS": ("routing", "failed", "checks missed at 10.0.0.2:9090"),
    "RETURNS": ("failed", "routing", "3 checks passed at 10.0.0.2:9090"),
    "FLAPS": ("routing", "banned", "checks missed at 10.0.0.2:9090, fail 5 of 5"),
    "BANNED": ("routing", "banned", "an operator bans it"),
    "LEAVES": ("failed", "left", "is no longer in lb.toml at 10.0.0.2:9090"),
    "WEIGHED": ("weight 1", "weight 2", "an operator sets its weight"),
}
RESULTS = {
    "-": ("routing", "failed", "down: refused"),
    "+": ("failed", "routing", "up"),
    "~": ("failed", "draining", "drain"),
}
# Each step is "SECOND:CHANGE" for the node, or has a result and the services of a member. People do not see (these).
HISTORIES = {
    "a listed node": "(1:-a) (6:-b) 6:FAILS (13:+a) 13:RETURNS (15:+b)",
    "an agent": "1:FAILS (5:-a) 14:RETURNS (14:+a)",
    "one service": "1:-a 3:+a 30:-a",
    "one service, and later the server": "1:-a 9:FAILS (9:-b) 20:RETURNS (21:+b) 22:+a",
    "it stays down": "(1:-a) 1:FAILS (900:-b)",
    "services that return together": "(1:-a) (1:-b) 2:FAILS (9:+a,b) 9:RETURNS",
    "with one that had failed before": "1:-a 9:FAILS (9:-b) 20:+a,b 20:RETURNS",
    "a service that does not return": "(1:-a) 1:-b 1:FAILS (9:+a) 9:RETURNS",
    "one of two in the same event": "1:-a,b 1:FAILS 9:+a 9:RETURNS",
    "a service that returns late": "1:FAILS 2:-a 9:RETURNS 30:+a",
    "a service that fails again": "1:FAILS (2:-a) 9:RETURNS (10:+a) 11:-a 12:+a",
    "a service that returns draining": "1:FAILS 2:-a 9:RETURNS 10:~a",
    "a flapping server": "(1:-a) 1:FAILS 5:RETURNS 7:FLAPS",
    "an operator's ban": "1:-a 2:BANNED",
    "another event meanwhile": "(1:-a) 1:FAILS 2:WEIGHED (50:+a) 50:RETURNS",
    "a server that is removed": "(1:-a) 1:FAILS 50:LEAVES",
}


def event(number: int, step: str, name: str = "db") -> Transition:
    second, what = step.strip("()").split(":")
    if what in CHANGES:
        return Transition(number, 1_000 * int(second), f"node {name}", *CHANGES[what])
    before, after, result = RESULTS[what[0]]
    cause = f"its check for {what[1:].replace(',', ', ')} says {result}"
    return Transition(number, 1_000 * int(second), f"member {name}", before, after, cause)


@pytest.mark.parametrize("history", HISTORIES.values(), ids=HISTORIES)
def test_only_what_the_nodes_own_events_say_is_left_out(history: str) -> None:
    steps = history.split()
    shown = at_once(fold_server_events(event(number, step) for number, step in enumerate(steps)))
    assert [steps[kept.sequence] for kept in shown] == [step for step in steps if "(" not in step]


def test_another_servers_failure_explains_nothing() -> None:
    events = [event(1, "1:-a"), event(2, "1:FAILS", "web")]
    assert at_once(fold_server_events(events)) == events


def test_a_renamed_node_hides_nothing() -> None:
    events = [event(1, "1:FAILS"), event(2, "2:-a"), Transition(3, 3_000, "node sql", "node db", "failed", "")]
    assert at_once(fold_server_events(events)) == events


def test_a_failure_in_one_service_waits_for_the_node_and_is_then_shown_once() -> None:
    folder, failure = ServerEvents(), event(1, "0:-a")
    assert folder.add(failure) + folder.due(FAILS_WITHIN_MS) == []
    assert [folder.due(FAILS_WITHIN_MS + 1), folder.due(FAILS_WITHIN_MS + 2)] == [[failure], []]
