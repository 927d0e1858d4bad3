"""Tests that the doubts and the stored list of excused cases fit each other. No case is played here."""

from tests.sim.outages.excused import differences, stored_excuses
from tests.sim.outages.faults import all_cases
from tests.sim.outages.histories import all_histories
from tests.sim.outages.rules import Outcome
from tests.sim.outages.undecidable import DOUBTS, doubts_about

CASES = {str(case): case for case in (*all_cases(), *all_histories())}


def test_every_entry_has_a_doubt_and_every_doubt_is_needed_for_each_of_its_rules():
    unneeded = {(doubt.applies.__name__, rule) for doubt in DOUBTS for rule in doubt.excuses}
    for name, rules in stored_excuses().items():
        for rule in rules:
            reasons = [doubt.applies.__name__ for doubt in doubts_about(CASES[name]) if rule in doubt.excuses]
            assert reasons, f"nothing excuses {rule} in {name}"
            if len(reasons) == 1:
                unneeded.discard((reasons[0], rule))
    assert not unneeded


def test_a_case_has_to_break_exactly_the_stored_rules():
    name, rules = min(stored_excuses().items())
    outcome = Outcome(CASES[name], dict.fromkeys(rules, "somehow"), doubts_about(CASES[name]), [])
    assert not differences(outcome)
    assert differences(outcome._replace(broken={})).keys() == rules


def test_a_doubt_alone_excuses_nothing():
    case = next(case for name, case in CASES.items() if name not in stored_excuses() and doubts_about(case))
    doubts = doubts_about(case)
    assert differences(Outcome(case, {doubts[0].excuses[0]: "somehow"}, doubts, []))
