"""Tests the rules and the schedule of the day at the site with BGP (e2e/day/bgp)."""

import pytest

from e2e.comparison.requests import Request
from e2e.day.bgp import report, rules
from e2e.day.bgp.events import EVENTS
from e2e.day.bgp.records import Absence, Drain, RouteChange, RoutedRecords
from e2e.day.bgp.schedule import plan
from e2e.day.records import GALE, Period, Status


def day(event: str, **rows: list) -> RoutedRecords:
    return RoutedRecords(periods=[Period("1. it", 0, 100)], events={"1. it": event}, **rows)


def lost(machine: str, *times_s: float) -> list[RouteChange]:
    return [RouteChange(machine, 4, at_s, is_added=False) for at_s in times_s]


@pytest.mark.parametrize(
    ("routes", "is_wrong"),
    [(lost("lb-0", 11), False), (lost("lb-1", 11), True), (lost("lb-0", 21), True), (lost("lb-0", 11, 15), True)],
)
def test_only_an_absent_machine_loses_its_route_and_only_once(routes: list[RouteChange], is_wrong: bool) -> None:
    assert bool(rules.judge(day("death", routes=routes, absences=[Absence("lb-0", 10, 20)]))) == is_wrong


@pytest.mark.parametrize(
    ("event", "kind", "connection", "seconds", "error", "is_wrong"),
    [
        ("reboot", "l4", "busy 0 to node-1", 0.4, "", False),
        ("reboot", "l4", "busy 0 to node-1", 0.8, "", True),
        ("reboot", "l4", "", 0, "refused", True),
        ("death", "l4", "", 0, "refused", False),
        ("death", "l4", "busy 0 to node-1", 3.3, "", False),
        ("death", "l2", "busy 0 to node-1", 3.3, "", True),
        ("weight_with_death", "l3", "idle 0 to node-1", 0, "reset", True),
        ("server_snapshot", "l3", "busy 0 to node-0", 7, "reset", False),
        ("server_snapshot", "l4", "busy 0 to node-1", 0, "reset", True),
        ("server_snapshot", "l4", "busy 0 to node-0", 13, "", False),
        ("server_snapshot", "l4", "busy 0 to node-1", 13, "", True),
    ],
)
def test_what_clients_may_suffer(
    event: str, kind: str, connection: str, seconds: float, error: str, is_wrong: bool
) -> None:
    name, _, server = connection.partition(" to ")
    requests = [Request(GALE, f"{kind} IPv6", name, 10, 10 + seconds, error, server)]
    assert bool(rules.judge(day(event, requests=requests, absences=[Absence("node-0", 9, 30)]))) == is_wrong


@pytest.mark.parametrize(("end_s", "is_wrong"), [(11, True), (72, False), (90, True)])
def test_a_drain_ends_with_its_connections(end_s: float, is_wrong: bool) -> None:
    assert bool(rules.judge(day("agent_stop", drains=[Drain("gale-node", 70, end_s)]))) == is_wrong


@pytest.mark.parametrize("problems", [[], ["no clients arrive"]])
def test_the_status_must_not_deny_that_some_clients_wait(problems: list[str]) -> None:
    requests = [Request(GALE, "l4 IPv4", "busy 0", 10, 37)]
    records = day("no_routing", requests=requests, statuses=[Status("lb-0", 22, "none", problems)])
    assert bool(rules.judge(records)) == (not problems)


def test_stored_records_give_the_same_table() -> None:
    records = day("rehash", routes=lost("lb-1", 1, 2), absences=[Absence("lb-0", 1, 2)], drains=[Drain("it", 1, 2)])
    stored = RoutedRecords.from_json(records.to_json())
    assert stored == records
    assert "| ! 1. it " in (text := report.summary(stored, rules.judge(stored)))
    assert "| lb-1 2x " in text


def test_the_schedule_and_the_limits_name_real_events() -> None:
    assert {step.event for step in plan(1)} | set(rules.LIMITS) <= set(EVENTS)
