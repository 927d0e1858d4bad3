"""Tests when `address_command` is called, and that the holder's call is the last one to reach a provider."""

import random

import pytest

from gale.core.floating.address_calls import (
    GAINED,
    LAST_WORD_MS,
    LOST,
    RETRY_MAX_S,
    SILENT_PEER_MS,
    SLOW_MS,
    START_MS,
    AddressCalls,
    Call,
    Possession,
)
from gale.core.floating.without_quorum import GRACE_MS

GAIN, LOSE = Call(GAINED, ("assign",), {}), Call(LOST, ("unassign",), {})


def event_at(possession: Possession, now_ms: int, answers=False, assignment=1, elsewhere=False, quorum=True) -> str:
    possession.update(now_ms, answers, assignment, elsewhere, quorum)
    return possession.event


def test_a_short_lapse_of_the_lease_is_no_loss() -> None:
    possession = Possession(0)
    assert event_at(possession, 0, answers=True) == GAINED
    assert event_at(possession, 100) == event_at(possession, 99 + GRACE_MS) == GAINED
    assert event_at(possession, 100 + GRACE_MS) == LOST


def test_only_a_new_assignment_to_another_machine_ends_the_grace_period() -> None:
    possession = Possession(0)
    assert event_at(possession, 0, answers=True, elsewhere=True, quorum=False) == GAINED
    assert event_at(possession, 100, elsewhere=True) == GAINED
    assert event_at(possession, 200, assignment=2, elsewhere=True) == LOST


def test_after_a_start_nothing_is_called_until_the_state_is_known() -> None:
    assert event_at(Possession(0), 0, elsewhere=True) == LOST
    assert event_at(Possession(0), 2 * START_MS) == ""
    assert event_at(Possession(0), START_MS - 1, quorum=False) == ""
    assert event_at(Possession(0), START_MS, quorum=False) == LOST


def finished(call: Call, failure: str = "") -> AddressCalls:
    calls = AddressCalls()
    calls.want(call, 0)
    calls.begin()
    calls.end(failure, 0, 0, 0.5)
    return calls


def test_a_failed_call_is_repeated_ever_later_until_a_newer_event_replaces_it() -> None:
    calls, waits_ms = finished(GAIN, "code 1"), []
    for _ in range(8):
        waits_ms.append(calls.wait_ms(0))
        assert (calls.begin(), calls.problem(0)) == (GAIN, "code 1")
        calls.end("code 1", 0, 0, 0.5)
    assert 0 < waits_ms[0] < waits_ms[3] < waits_ms[-1] <= 1_000 * RETRY_MAX_S
    calls.want(LOSE, 0)
    assert (calls.wait_ms(0), calls.problem(0), calls.begin()) == (0, "", LOSE)


@pytest.mark.parametrize("failure", ["", "code 1"])
def test_without_repeat_a_call_runs_once_and_its_failure_stays(failure: str) -> None:
    calls = finished(GAIN._replace(repeat=False), failure)
    for stamps, now_ms in (({"peer": 1}, 0), ({}, 1), ({}, 10 * SILENT_PEER_MS)):
        calls.follow_peers(stamps, True, now_ms)
        assert (calls.wait_ms(now_ms), calls.problem(now_ms), calls.is_settled) == (None, failure, not failure)
    calls.want(LOSE, 0)
    assert (calls.wait_ms(0), calls.problem(0)) == (0, "")


def test_a_slow_call_is_a_problem_and_the_next_one_waits_for_it() -> None:
    calls = AddressCalls()
    calls.want(GAIN, 0)
    calls.begin()
    assert not calls.problem(SLOW_MS - 1)
    assert calls.problem(SLOW_MS)
    calls.want(LOSE, SLOW_MS)
    assert calls.wait_ms(SLOW_MS) is None


@pytest.mark.parametrize("quorum", [True, False])
def test_the_holder_calls_once_more_when_the_call_of_a_silent_peer_must_be_over(quorum: bool) -> None:
    calls, due_ms = finished(GAIN), SILENT_PEER_MS + quorum * LAST_WORD_MS
    calls.follow_peers({"peer": 0}, quorum, 0)
    for now_ms in (0, due_ms - 1):
        calls.follow_peers({}, quorum, now_ms)
        assert calls.is_settled
    calls.follow_peers({}, quorum, due_ms)
    assert calls.begin() == GAIN
    calls.end("", due_ms, 0, 0.5)
    calls.follow_peers({}, quorum, 10 * due_ms)
    assert calls.is_settled


@pytest.mark.thorough("many histories")
@pytest.mark.parametrize("lose", [LOSE, LOSE._replace(words=())])
def test_the_calls_come_to_an_end_and_the_last_one_is_that_of_the_holder(lose: Call) -> None:
    """Machines gain and lose the address at random, even several at once. Calls and reports take any time."""
    for seed in range(200):
        rng, machines = random.Random(seed), {name: AddressCalls() for name in "abc"}
        heard = {name: dict.fromkeys(machines.keys() - {name}, 0) for name in machines}
        route, last_call_ms = "", 0
        for now_ms in range(600):
            name, other = rng.sample("abc", 2)
            calls = machines[name]
            if now_ms >= 200 or rng.random() < 0.2:
                calls.want(GAIN if (name == "a" if now_ms >= 200 else rng.random() < 0.5) else lose, now_ms)
            heard[name][other] = machines[other].stamp
            calls.follow_peers(dict(heard[name]), True, now_ms)
            if calls.wait_ms(now_ms) == 0:
                calls.begin()
            elif calls.running and rng.random() < 0.3:
                route = name if calls.running == GAIN else "" if calls.running.words else route
                calls.end("", now_ms, now_ms, 0.5)
                last_call_ms = now_ms
        assert route == "a", seed
        assert last_call_ms < 500, seed
