"""Checks that the simulation notices each mutant within the stated number of runs, and raises no false alarm."""

import re
from contextlib import ExitStack

import pytest

from tests.sim.mutants import MUTANTS
from tests.sim.run import command, run_many

# A seed always gives the same run, so mutants that share a setting need only one control experiment.
ONE_FOR_EACH_SETTING = list({repr(mutant.setting): name for name, mutant in MUTANTS.items()}.values())


def test_every_mutant_still_fits_the_code() -> None:
    for name, mutant in MUTANTS.items():
        with ExitStack() as patched:
            assert [patched.enter_context(patch) for patch in mutant.patches()], f"{name} changes nothing"


@pytest.mark.release("it needs many runs")
@pytest.mark.parametrize("name", MUTANTS)
def test_a_mutant_is_caught(name: str) -> None:
    mutant = MUTANTS[name]
    runs = run_many(range(1, mutant.runs + 1), mutant=name, jobs=1)
    try:
        caught = next((result for result in runs if result.violation), None)
    finally:
        runs.close()
    assert caught, f"nothing was noticed in {mutant.runs} runs of this mutant: {mutant.patches.__doc__}"
    assert not re.search(r"(Type|Attribute|Name|Overflow)Error", caught.violation), "the patch no longer fits the code"


@pytest.mark.release("it needs many runs")
@pytest.mark.parametrize("name", ONE_FOR_EACH_SETTING)
def test_the_same_setting_passes_without_the_mutation(name: str) -> None:
    for result in run_many(range(1, 4), mutant=name, unmutated=True, jobs=1):
        assert not result.violation, f"{result.violation}\n{command(result, mutant=name)} --unmutated"
