"""Tests how the benchmark of sustained load judges a run, and that a release needs all its workloads."""

import pytest

from bench.sustained.__main__ import loads, parse_group
from bench.sustained.outcomes import POWER_CUT, by_phase, violations
from bench.sustained.workloads import WORKLOADS
from tests.support.release_steps import GATE


def judged(slot: str, foreign: int = 0) -> list[str]:
    """Judge 10,000 served requests and one more line of the tally, with a power cut after 100 seconds."""
    phases = by_phase(f"0.0 10000 0 0 0 0\n{slot}", {POWER_CUT: 100.0})
    return list(violations({"workloads": {"dns": {"phases": phases, "foreign_by_s": {100: foreign}}}}))


@pytest.mark.parametrize(
    ("slot", "passes"),
    [
        pytest.param("50.0 0 1 0 0 0", True, id="one failure"),
        pytest.param("50.0 0 1 1 0 0", False, id="two failures"),
        pytest.param("50.0 0 0 0 0 200", False, id="the rate was not kept"),
        pytest.param("96.0 0 0 9 0 0", True, id="slow answers in flight"),
        pytest.param("95.0 0 0 9 0 0", False, id="slow answers before the event"),
        pytest.param("96.0 0 9 0 0 0", False, id="prompt answers before the event"),
        pytest.param("100.5 0 9 0 0 0", True, id="during the failover"),
        pytest.param("103.0 0 9 0 0 0", False, id="after the failover"),
        pytest.param("110.0 0 0 0 9 0", False, id="flows that did not survive"),
    ],
)
def test_only_rare_failures_and_requests_in_flight_are_allowed(slot: str, passes: bool) -> None:
    assert (judged(slot) == []) == passes


def test_a_foreign_answer_is_never_allowed() -> None:
    assert judged("", foreign=1)


def test_a_release_needs_every_workload() -> None:
    groups = [group for name, step in GATE.items() if "sustained" in name for group in step.command[-2:]]
    assert sorted(name for group in groups for name in parse_group(group, 1)) == sorted(WORKLOADS)


def test_nginx_gets_every_workload() -> None:
    assert sorted(name for _, workloads in loads(["nginx"], [], [1]) for name in workloads) == sorted(WORKLOADS)
