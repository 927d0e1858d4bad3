"""Tests that the log lines, the status, readiness and eligibility all follow from the reported conditions."""

from structlog.testing import capture_logs

from gale.core.conditions import (
    Condition,
    Severity,
    ineligible_reason,
    not_ready_reasons,
    problems_by_code,
    warning_texts,
)
from gale.errors import DataplaneError
from gale.runtime.conditions import ConditionTracker

LINK = Condition("interfaces", blocks_readiness=True, blocks_addresses=True)
PEER = Condition("peer", severity=Severity.WARNING, event="peer lost", cleared_event="peer is back")
HINT = Condition("hint", severity=Severity.NOTICE)
STARTING = Condition("starting", "it starts", severity=Severity.STATE, blocks_addresses=True)


def test_a_problem_is_logged_when_it_begins_changes_and_ends() -> None:
    tracker = ConditionTracker()
    with capture_logs() as lines:
        for message in ("", "down", "down", "no carrier", "", ""):
            tracker.report(LINK.because(message))
    assert lines == [
        {"event": "problem", "log_level": "error", "part": "interfaces", "reason": "down"},
        {"event": "problem", "log_level": "error", "part": "interfaces", "reason": "no carrier"},
        {"event": "problem solved", "log_level": "info", "part": "interfaces"},
    ]


def test_a_condition_with_its_own_events_is_tracked_for_each_subject() -> None:
    tracker = ConditionTracker()
    first, second = (PEER.because("silent", subject=address, address=address) for address in "ab")
    with capture_logs() as lines:
        tracker.report_all(PEER, [first])
        tracker.report(STARTING)
        tracker.report_all(PEER, [first, second])
        tracker.report_all(PEER, [second])
    assert lines == [
        {"event": "peer lost", "log_level": "warning", "address": "a", "reason": "silent"},
        {"event": "peer lost", "log_level": "warning", "address": "b", "reason": "silent"},
        {"event": "peer is back", "log_level": "info", "address": "a"},
    ]
    assert list(tracker) == [STARTING, second]


def test_a_condition_with_a_varying_text_can_be_logged_only_once() -> None:
    tracker, disk = ConditionTracker(), Condition("disk", log_changes=False)
    with capture_logs() as lines:
        tracker.report(disk.because("the journal is full"))
        tracker.report(disk.because("the snapshot is full"))
    assert [line["reason"] for line in lines] == ["the journal is full"]
    assert tracker.text_of(disk) == "the snapshot is full"


def test_a_failed_block_is_a_condition_until_the_block_succeeds() -> None:
    tracker = ConditionTracker()
    with tracker.catching(LINK):
        raise DataplaneError("eth1 is down", remedy="ip link set eth1 up")
    assert problems_by_code(tracker) == {"interfaces": "eth1 is down: ip link set eth1 up"}
    assert not_ready_reasons(tracker) == ("eth1 is down: ip link set eth1 up",)
    assert ineligible_reason(tracker) == "eth1 is down"
    with tracker.catching(LINK):
        pass
    assert not list(tracker)


def test_only_the_severity_and_the_flags_decide_where_a_condition_shows() -> None:
    conditions = [LINK, HINT.because("a hint"), STARTING, PEER.because("silent"), Condition("flows", "no socket")]
    assert problems_by_code(conditions) == {"flows": "no socket"}
    assert warning_texts(conditions) == ("peer lost: silent",)
    assert not_ready_reasons(conditions) == ()
    assert ineligible_reason(conditions) == "it starts"
