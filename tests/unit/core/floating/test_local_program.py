"""Tests how the results of [local_check] are counted, and what they do to the ranking of holders."""

import pytest

from gale.core.floating.local_program import STEADY_MS, Program, ProgramHistory
from gale.core.floating.ranking import Candidate, rank
from gale.core.floating.reach import Failure, Reach

UNKNOWN, PASSES, RECOVERED, IN_DOUBT, FAILS = Program


def states(results: str, rise: int = 0, fall: int = 2, step_ms: int = 1_000) -> list[Program]:
    history, seen = ProgramHistory(), []
    for number, result in enumerate(results):
        history.record(result == "+", number * step_ms, rise, fall)
        seen.append(history.state)
    return seen


def test_one_failed_probe_is_no_failure_even_at_the_start() -> None:
    assert states("-+-+") == [IN_DOUBT, PASSES, IN_DOUBT, PASSES]


def test_a_program_fails_after_fall_probes_and_recovers_after_rise() -> None:
    assert states("++--+-++", rise=2) == [IN_DOUBT, PASSES, IN_DOUBT, FAILS, FAILS, FAILS, FAILS, RECOVERED]
    assert states("--++", step_ms=STEADY_MS // 2) == [IN_DOUBT, FAILS, RECOVERED, PASSES]


def test_a_state_of_a_later_version_counts_as_unknown() -> None:
    assert Program(99) is UNKNOWN


def machine(name: str, program: Program, **facts: object) -> Candidate:
    return Candidate(name, Reach(name, program=program), is_holder=name == "holder", **facts)


def successor(*candidates: Candidate) -> str:
    """Return the machine to which the holder would have to give its address, or else "holder"."""
    ranking = rank(candidates)
    holder = next(standing for standing in ranking if standing.candidate.is_holder)
    return ranking[0].candidate.name if ranking[0].beats(holder) else "holder"


@pytest.mark.parametrize("own", Program)
@pytest.mark.parametrize("other", Program)
def test_an_address_moves_only_from_a_failed_program_to_one_that_passes(own: Program, other: Program) -> None:
    moves = own is FAILS and other in (PASSES, RECOVERED)
    assert successor(machine("holder", own), machine("other", other)) == ("other" if moves else "holder")


def test_a_drained_machine_is_better_than_a_dead_program_but_a_broken_one_is_not() -> None:
    holder = machine("holder", FAILS)
    assert successor(holder, machine("other", PASSES, is_drained=True)) == "other"
    assert successor(holder, machine("other", PASSES, ineligible="it starts")) == "holder"
    assert successor(holder, machine("other", PASSES, failure=Failure(0, False, 1, 0, is_old=True))) == "holder"


def test_a_program_that_is_dead_everywhere_does_not_hinder_a_drain() -> None:
    assert successor(machine("holder", FAILS, is_drained=True), machine("other", FAILS)) == "other"


def test_an_unheld_address_goes_to_the_most_reliable_program() -> None:
    candidates = [machine(name, program) for name, program in zip("abcd", reversed(Program), strict=False)]
    assert [standing.candidate.name for standing in rank(candidates)] == ["d", "c", "b", "a"]
    assert rank([machine("a", FAILS), machine("b", UNKNOWN)])[0].candidate.name == "b"


def test_a_lapsed_failure_gives_way_to_a_drain_or_a_dead_program_but_to_nothing_less() -> None:
    other = machine("other", PASSES, failure=Failure(0, False, 1, 0, is_old=True, has_lapsed=True))
    assert successor(machine("holder", FAILS), other) == "other"
    assert successor(machine("holder", PASSES, is_drained=True), other) == "other"
    assert successor(machine("holder", PASSES, is_drained=True), other._replace(is_drained=True)) == "holder"
    assert successor(machine("holder", PASSES), other._replace(is_preferred=True)) == "holder"
