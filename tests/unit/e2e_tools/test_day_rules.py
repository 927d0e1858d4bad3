"""Tests the rules and the schedule of the day at a small site (e2e/day)."""

import pytest

from e2e.comparison.requests import Request
from e2e.day import report, rules
from e2e.day.events import EVENTS
from e2e.day.records import GALE, LOCAL, ON_BACKUP, PEERS, Move, Partition, Period, Records, Resources, Status
from e2e.day.rules import Cell
from e2e.day.schedule import plan
from tests.support.release_steps import GATE

CALM = Status("lb-0", 15, "none", [])


def requests(pattern: str, product: str = GALE) -> list[Request]:
    """Return a new request for each second. "." is answered at once, "-" fails, and a space stands for none."""
    marks = ((at_s, mark) for at_s, mark in enumerate(pattern) if mark != " ")
    return [Request(product, "web", "", at_s, at_s, "refused" * (mark == "-")) for at_s, mark in marks]


def test_new_requests_have_an_outage() -> None:
    assert rules.measure(requests(".---.-.")) == Cell(outage_s=3, failed=4)


def test_an_open_connection_either_breaks_or_stalls() -> None:
    seen = [("ssh 0", 0, 30, "timed out"), ("ssh 0", 31, 31, "reset"), ("ssh 1", 0, 4, "")]
    assert rules.measure([Request(GALE, "data", *one) for one in seen]) == Cell(broken=1, stall_s=4)


@pytest.mark.parametrize(
    ("kind", "gale", "peers", "is_wrong"),
    [
        ("web", Cell(outage_s=4), Cell(outage_s=3), False),
        ("web", Cell(outage_s=4.1), Cell(outage_s=3), True),
        ("web", Cell(broken=1), Cell(broken=20), True),
        (LOCAL, Cell(broken=2), Cell(broken=2), False),
        (LOCAL, Cell(broken=2), Cell(), True),
        ("guest stay", Cell(broken=1, on_backup=9), Cell(broken=1), False),
        ("guest stay", Cell(broken=1), Cell(), True),
        ("web", Cell(on_backup=1), Cell(on_backup=9), True),
        ("web", Cell(failed=1), Cell(), False),
        ("web", Cell(failed=6), Cell(), True),
        ("web", Cell(outage_s=7, stall_s=13), Cell(outage_s=7), False),
        ("web", Cell(stall_s=3), Cell(), True),
    ],
)
def test_cells_are_compared(kind: str, gale: Cell, peers: Cell, is_wrong: bool) -> None:
    assert any(rules.compare(kind, gale, peers)) == is_wrong


@pytest.mark.parametrize(
    ("pattern", "impact", "is_wrong"),
    [
        ("-" * 20, "none", True),
        ("." * 10 + "-" * 10, "none", False),
        ("-" * 20, "not_served", False),
        ("-" + "." * 19, "not_served", True),
    ],
)
def test_the_status_must_agree_with_the_clients(pattern: str, impact: str, is_wrong: bool) -> None:
    status = CALM if impact == "none" else CALM._replace(impact=impact, problems=["web has no member"])
    assert any(rules.disagreements([status], {"web": requests(pattern)})) == is_wrong


@pytest.mark.parametrize(
    "seen",
    [
        {"moves": [Move(GALE, 5, "lb-1")]},
        {"statuses": [CALM._replace(problems=["lb-1 is slow"])]},
        {"statuses": []},
        {"requests": requests(".-.")},
    ],
)
@pytest.mark.parametrize("is_quiet", [True, False])
def test_nothing_may_happen_without_an_event(seen: dict[str, list], is_quiet: bool) -> None:
    records = Records(**{"periods": [Period("noon", 0, 20, is_quiet)], "statuses": [CALM], **seen})
    assert len(rules.judge(records)) == is_quiet


@pytest.mark.parametrize(
    ("seen", "is_wrong_for"),
    [
        (Request(GALE, "web", "", 5, 5, "refused"), ["standby"]),
        (Request(GALE, "web", "", 13, 13, "refused"), ["standby", "holder"]),
        (Request(GALE, "web", "", 5, 5, server=ON_BACKUP), ["standby", "holder"]),
        (Request(GALE, "DNS", "", 5, 5, "timed out"), []),
        (Request(GALE, "DNS", "", 13, 13, "timed out"), ["standby", "holder"]),
        (Request(GALE, "guest keep", "", 13, 13, server=ON_BACKUP), []),
        (Request(GALE, "guest keep", "", 16, 16, server=ON_BACKUP), ["standby", "holder"]),
        (Request(GALE, "guest keep", "redis 0", 5, 5, "reset"), ["standby", "holder"]),
        (Request(GALE, "guest keep", "redis 0", 5, 5, "reset", ON_BACKUP), []),
        (Request(GALE, "guest keep", "", 1, 13), []),
        (Request(GALE, "guest keep", "", 1, 16), ["standby", "holder"]),
        (Move(GALE, 5, "lb-1"), ["standby"]),
        (Move(GALE, 13, "lb-1"), ["standby", "holder"]),
        (Status("lb-1", 5, "not_served", ["web has no member"]), []),
        (Status("lb-0", 5, "not_served", ["web has no member"]), ["standby", "holder"]),
    ],
)
@pytest.mark.parametrize("role", ["standby", "holder"])
def test_clients_outside_a_group_notice_nothing(seen: tuple, is_wrong_for: list[str], role: str) -> None:
    records = Records(periods=[Period("uplink", 0, 20)], partitions=[Partition("lb-1", role == "holder", 1, 12)])
    {Request: records.requests, Move: records.moves, Status: records.statuses}[type(seen)].append(seen)
    assert bool(rules.judge(records)) == (role in is_wrong_for)


@pytest.mark.parametrize("leak", ["", "megabytes", "descriptors", "flows", "log_lines"])
def test_resources_must_stay_level(leak: str) -> None:
    periods = [Period("noon", start_s, start_s + 100, True) for start_s in range(0, 400, 100)]
    flows = [*range(0, 700, 100), *[700] * 3, *[60] * 10, *[700] * 20]  # They rise at first, and are few at night.
    samples = [Resources("lb-0", 10 * number, 90, 40, count, 70) for number, count in enumerate(flows)]
    samples += [one._replace(machine="lb-1", **{leak: 500 + one.at_s}) for one in samples if leak]
    assert any(rules.growth(rules.levels(Records(periods=periods, resources=samples)))) == bool(leak)


def test_a_failure_between_two_events_is_not_overlooked() -> None:
    records = Records(requests("..-.."), [Period("reload", 0, 2), Period("reboot", 3, 5)])
    assert rules.judge(records) == ["after reload: requests failed for web"]


@pytest.mark.parametrize(
    ("holder", "kind", "outage_s", "is_wrong"),
    [
        ("lb-0", "container", 29, False),
        ("lb-0", "container", 30, True),
        ("lb-1", "VPN", 29, False),
        ("lb-1", "VPN", 30, True),
        ("lb-1", "container", 3, True),
        ("lb-0", "VPN", 3, True),
    ],
)
def test_a_known_outage_is_marked_and_must_end_soon_after_the_repair(
    holder: str, kind: str, outage_s: int, is_wrong: bool
) -> None:
    """The port is dead for 25 seconds, gale has three to rejoin, and one is the margin of every comparison."""
    seen = [request._replace(kind=kind) for request in requests(f".{'-' * outage_s}.")]
    records = Records(seen, [Period(f"9. dead switch port of holder {holder}", 0, 40)])
    assert bool(rules.judge(records)) == is_wrong
    assert f"| ! {outage_s}.0 / 0.0 |" in report.summary(records, [])


def test_stored_records_give_a_table_with_the_worse_cell_marked() -> None:
    stored = Records(requests(".---.") + requests(".-...", PEERS), [Period("reload", 0, 5)]).to_json()
    records = Records.from_json(stored)
    text = report.summary(records, rules.judge(records))
    assert "| ! 3.0 / 1.0 |" in text
    assert "WRONG reload: web: the outage lasted 3.0 s" in text


def test_a_long_day_has_every_event_in_an_order_that_depends_on_the_seed() -> None:
    assert {step.event for step in plan(10, 1)} == set(EVENTS)
    in_gate = plan(float(GATE["gate-day"].command[-1]), 1)
    assert sum(step.seconds >= 3 * rules.LONG_STRETCH_S for step in in_gate) >= 4, "leaks would not be noticed"
    assert plan(60, 1) == plan(60, 1) != plan(60, 2)
